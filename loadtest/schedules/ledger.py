"""The verdict's ground truth: what the application has recorded, and the outcome of its transactions.

An event is undone if the database has lost its commit. A channel's counter is the row that holds its last sequence.
Only channels with a key (``room:A``) have one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from loadtest.schedules.steps import EventKind, Queue


@dataclasses.dataclass(eq=False)
class LedgerEvent:
    """An event. Its data is its ``number``. In a channel, the numbers follow the order of the commits."""

    number: int
    channel: str
    is_scheduled: bool = False
    has_poison: bool = False
    was_committed: bool = False
    undone_at: float | None = None
    """When the database has lost its commit."""
    looks_deleted: bool = False
    """It was lost by a restore of only seconds, without a restart, and its channel has no counter since."""
    lacks_counter: bool = False
    """The database that has lost it had no counter of its channel."""
    due_at: float = 0.0
    recordings_undone_at: list[float] = dataclasses.field(default_factory=list)
    """When the database has lost the row that a worker had written for this scheduled event."""
    markings_undone_at: list[float] = dataclasses.field(default_factory=list)
    """When the database reverted to a state in which the event was unsent."""
    replacements_undone_at: list[float] = dataclasses.field(default_factory=list)
    """When the database reverted to before the worker listed an entry of it as replaced."""
    kind: EventKind = "old"
    replayed_at: dict[Queue, float] = dataclasses.field(default_factory=dict)
    """When an operator has last replayed it, in each queue."""
    discarded_from: Queue | None = None
    was_offered_to_old_reader: bool = False
    """An old reader ran while it was in the stream."""
    was_ignored: bool = False
    """An old reader has skipped it as unknown, and has committed that."""
    was_handled_undeclared: bool = False
    was_passed_while_pending: bool = False
    """The handler got a newer dead letter of its channel, while its own replay was pending."""

    @property
    def is_alive(self) -> bool:
        return self.was_committed and self.undone_at is None

    @property
    def has_key(self) -> bool:
        return ":" in self.channel


@dataclasses.dataclass(frozen=True)
class Overlap:
    """A webhook has sent the event ``later`` while its request with ``earlier``, of the same channel, was open."""

    earlier: int
    later: int
    at: float
    is_one_process: bool


class Ledger:
    def __init__(self) -> None:
        self.events: list[LedgerEvent] = []
        """By number."""
        self.setbacks: list[float] = []
        """When the database has lost commits."""
        self.checks: list[float] = []
        """When a worker has checked both servers for losses, undisturbed."""
        self.cleanups: list[float] = []
        """When a cleanup has begun."""
        self.lease_losses: list[float] = []
        """When a fault has ended the readers' leases: Redis has restarted, or nobody has renewed them in time."""
        self.overlaps: list[Overlap] = []
        self._in_backup: set[LedgerEvent] = set()
        self._backup_at = 0.0

    def new(self, channel: str, *, is_scheduled: bool, has_poison: bool, kind: EventKind = "old") -> LedgerEvent:
        event = LedgerEvent(len(self.events), channel, is_scheduled=is_scheduled, has_poison=has_poison, kind=kind)
        self.events.append(event)
        return event

    def alive(self) -> list[LedgerEvent]:
        return [event for event in self.events if event.is_alive]

    def commit(self, events: Iterable[LedgerEvent]) -> None:
        for event in events:
            event.was_committed = True

    def back_up(self, now: float) -> None:
        self._in_backup = set(self.alive())
        self._backup_at = now

    def go_back(self, now: float, before: Mapping[int, str], after: Mapping[int, str], *, has_restarted: bool) -> None:
        """Record a loss of commits. ``before`` and ``after`` have the status of each outbox row, by event number."""
        self.setbacks.append(now)
        for number, status in before.items():
            event = self.events[number]
            if event.is_scheduled and number not in after:
                event.recordings_undone_at.append(now)
            if status == "PUBLISHED" and after.get(number) != status:
                event.markings_undone_at.append(now)
        leaves_no_trace = not has_restarted and now - self._backup_at <= 5
        counted = {event.channel for event in self._in_backup if event.has_key}
        for event in set(self.alive()) - self._in_backup:
            event.undone_at = now
            event.lacks_counter = event.channel not in counted
            event.looks_deleted = leaves_no_trace and event.lacks_counter
