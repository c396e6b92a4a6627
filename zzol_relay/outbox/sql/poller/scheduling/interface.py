"""What the claim and the poller need of a scheduler."""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from sqlalchemy import ColumnElement, Connection, true

from zzol_relay.outbox.ordering import BatchPlan, ChannelPosition, DeadLetterPolicy, OutgoingEvent
from zzol_relay.outbox.sql.poller.parking import Hold
from zzol_relay.outbox.sql.poller.predecessor_query import Predecessor


class ClaimRequest(NamedTuple):
    token: bytes
    policy: DeadLetterPolicy
    in_flight: Collection[ChannelPosition] = ()
    """The positions of the last batch, if it is still being sent. See ``plan_batch``."""
    holds: Collection[Hold] = ()
    """Rows that these cover must not be claimed."""


@dataclasses.dataclass(frozen=True, slots=True)
class Candidates:
    """Narrows a claim to these ``ids`` in their order, or to the rows that match ``where`` with its ``values``."""

    ids: Sequence[int] = ()
    """At most ``batch_rows``."""
    where: ColumnElement[bool] = dataclasses.field(default_factory=true)
    values: dict[str, int] = dataclasses.field(default_factory=dict)
    is_prepared: bool = False
    """The same ``where`` comes again and again, so its statement is compiled once."""
    may_follow_unmarked: bool = True
    """Whether to try rows whose predecessor is probably sent, but not marked yet. Redis then checks their order."""


class LockedBatch(NamedTuple):
    rows: Sequence[OutgoingEvent]
    predecessors: Mapping[int, Predecessor]
    plan: BatchPlan


@dataclasses.dataclass(frozen=True, slots=True)
class Rescheduled:
    more: bool
    """Claim again at once, because other rows may be due."""
    postponed: Sequence[OutgoingEvent] = ()
    has_requeued: bool = False
    """Postponed rows were moved back to the front of the queue."""


class Scheduler(Protocol):
    """Its only duty is to suggest each due row sooner or later. All methods but the first two are hints."""

    @abc.abstractmethod
    def candidates(self, connection: Connection, request: ClaimRequest) -> Iterable[Candidates]:
        """The claim tries one after the other, until it has locked a row."""

    @abc.abstractmethod
    def reschedule(self, connection: Connection, request: ClaimRequest, batch: LockedBatch) -> Rescheduled:
        """Move the rows that were locked, but have to wait."""

    def after_lock(self, connection: Connection, rows: Sequence[OutgoingEvent]) -> None:
        """The claim has locked these rows, which may be none."""

    def after_send(self, *, published: Collection[OutgoingEvent], unavailable: Collection[OutgoingEvent]) -> bool:
        """A batch was sent. Returns whether its rows that met an outage go to the front of the queue. Thread-safe."""
        return True

    def search_from_start(self) -> None:
        """Rows that have been due for long may be sent now. Thread-safe."""

    def expect_rows(self) -> None:
        """The waker has just found due rows. Thread-safe."""
