"""The argument and the result of ``Room.start_for``: a client that joins, and where it begins."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

from zzol_relay.hub.backend.state import BackendState
from zzol_relay.hub.client import Member
from zzol_relay.hub.rooms.publication import Publication, publication_in
from zzol_relay.hub.rooms.repairs import State
from zzol_relay.hub.rooms.snapshot import Snapshot
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError
from zzol_relay.hub.wire.protocol import Reply, Request

How = Literal["memory", "stream", "outbox", "fresh", "invalid", "epoch", "trimmed", "deleted", "future", "far"]

REFUSE_IF_NOT_RECOVERED = 2
"""A flag of clients that load their state themselves."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Joining:
    """A ``member`` that is allowed to join, with the sources of its first state."""

    member: Member
    request: Request
    given: BackendState | None
    """The state that the backend has answered with. It replaces a snapshot."""
    snapshot: Callable[[Member], Awaitable[Snapshot | None]] | None
    """The application's callback."""
    wait_for_turn: Callable[[int], Awaitable[None]]
    """Waits until the client may get this many bytes."""

    @property
    def has_directive_position(self) -> bool:
        """Whether ``Hub.subscribe`` has named a position, so that no event is lost while its directive is in flight."""
        return self.member.by_server and bool(self.request.epoch) and not self.request.recover

    @property
    def from_the_start(self) -> bool:
        """Offset 0 without an epoch. A backend names this position for a channel that has had no event yet."""
        return self.request.recover and not self.request.offset and not self.request.epoch

    @property
    def loads_own_state(self) -> bool:
        """Whether the client loads its own state, as with ``getState`` of the SDKs. It then needs no snapshot."""
        return self.request.recover and bool(self.request.flag & REFUSE_IF_NOT_RECOVERED)

    @property
    def goes_on_from(self) -> float:
        """The offset from which the client resumes an earlier subscription; infinite for a new one."""
        if not self.request.recover or not self.request.epoch:
            return math.inf
        # Such a client also names the present end of a channel when it subscribes for the first time.
        return self.request.offset + 1 if self.loads_own_state else self.request.offset

    def check_can_do_without_recovery(self) -> None:
        """Raises ``RefusedError`` for a client that must load its state again.

        One that is ``from_the_start`` would only come back with the same position, for ever.
        """
        if self.loads_own_state and not self.from_the_start:
            raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)

    async def take_snapshot(self) -> Snapshot | None:
        if self.snapshot is None or self.loads_own_state:
            return None
        return await self.snapshot(self.member)

    def as_data(self, snapshot: Snapshot) -> Reply:
        """Encode a snapshot for the reply. Call it before the next ``await``: the application's state may change."""
        publication = publication_in(self.member.rules, snapshot.data)
        return {"data": publication.data_for(self.member.client.codec.binary, self.member.user)}

    def as_publications(self, publications: Sequence[Publication]) -> Reply:
        protobuf = self.member.client.codec.binary
        user = self.member.user
        return {"publications": [each.as_reply(protobuf, user) for each in publications]}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where a member begins. It is right only until the next ``await``."""

    epoch: str
    offset: int
    recovered: bool
    how: How
    """Where the missed events came from, or why the client cannot recover. The package's docstring lists the words."""
    content: Reply
    """The ``data`` or the ``publications`` of the reply."""
    following: Sequence[Publication] = ()
    """The publications to push right after the reply."""
    sequence: int
    """The member has the recorded events up to this one."""
    state: State = State.OWN
