"""``Snapshot``: the state that the application gives to a client that cannot recover."""

from __future__ import annotations

import dataclasses
import enum
import math
import re
import time
from typing import Any

from zzol_relay.base.events.entry_ids import entry_order, id_before

_ENTRY_ID = re.compile(r"[0-9]{1,20}-[0-9]{1,20}")


class _Sequence(enum.IntEnum):
    """A sentinel that distinguishes an omitted sequence number from an explicit 0 (no recorded events yet)."""

    UNKNOWN = 0

    def __repr__(self) -> str:
        return str(self.value)


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """A room's state, sent to a client that can't recover the events it missed.

    Use ``Snapshot(data)`` for in-memory state maintained by a subscription or projection in this process. For state in
    the database, use ``Relay.snapshot()``.

    Args:
        data: The state. The client receives it first, followed by every later event.
        id: The ID of the last entry that was read from the channel's shard when the state was current, whichever
            channel that entry belongs to. The state must include the channel's events up to this entry, and none after
            it. Don't pass a quiet channel's own last entry: the hub searches the shard from this ID, and on a
            non-durable stream it refuses the client if that exceeds ``Limits.history_entries``. Defaults to the last
            entry this process had read when the hub called your callback.
        sequence: The sequence number up to which the state also includes all recorded events. Pass it whenever you know
            it, even if it is 0. Without it, clients may need new snapshots when Redis data loss is repaired. Without
            ``id``, 0 doesn't mean that the state has no events, because the default ``id`` still applies. State from a
            cache must therefore pass ``id`` too, or be the unchanged result of ``Relay.snapshot()``.

    Raises:
        ValueError: ``id`` is not a valid entry ID.
    """

    data: Any
    id: str | None = None
    sequence: int = _Sequence.UNKNOWN

    def __post_init__(self) -> None:
        if self.id is not None and not _ENTRY_ID.fullmatch(str(self.id)):
            raise ValueError(f"Snapshot.id must be the id of an entry, such as 1800000000000-0, not {self.id!r}")


class RecordedSnapshot(Snapshot):
    """A snapshot whose sequence number the relay read from the database, and which therefore hides no direct events.

    To the application, it looks like a plain ``Snapshot``.
    """

    __slots__ = ("_read_at",)
    __hash__ = Snapshot.__hash__

    @classmethod
    def read_at(cls, moment: float, data: Any, entry_id: str | None, sequence: int) -> RecordedSnapshot:
        """Return a snapshot whose read began at this ``time.monotonic()``. A copy or a pickle doesn't keep the time."""
        snapshot = cls(data, entry_id, sequence)
        object.__setattr__(snapshot, "_read_at", moment)
        return snapshot

    def __eq__(self, other: object) -> bool:
        return self._plain() == other

    def __repr__(self) -> str:
        return repr(self._plain())

    def _plain(self) -> Snapshot:
        return Snapshot(self.data, self.id, self.sequence)


def is_fresh(snapshot: Snapshot, requested_at: float) -> bool:
    """Return whether the relay is known to have read the snapshot after this ``time.monotonic()``."""
    return getattr(snapshot, "_read_at", -math.inf) >= requested_at


def entry_when_read(snapshot: Snapshot, position: str, requested_at: float) -> str:
    """Return the entry ID after which direct events follow a snapshot that was requested at ``position``.

    For a cached snapshot without an ID, this assumes that the clocks of this host and of Redis agree.
    """
    read_at = getattr(snapshot, "_read_at", requested_at)
    if snapshot.id is not None or read_at >= requested_at:
        return snapshot.id or position
    milliseconds = int((time.time() - (time.monotonic() - read_at)) * 1000)
    return min(position, id_before(f"{milliseconds}-0"), key=entry_order)


def has_sequence(snapshot: Snapshot) -> bool:
    """Return whether the application specified the snapshot's sequence number."""
    return snapshot.sequence is not _Sequence.UNKNOWN and snapshot.sequence is not None
