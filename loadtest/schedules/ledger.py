"""The verdict's ground truth: the events that the application recorded, and the outcomes of their transactions.

An event is *undone* if the database lost its commit. A channel's *counter* is the row that holds its latest sequence
number. Only channels with a key, such as ``room:A``, have a counter.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from loadtest.schedules.steps import EventKind, Queue


@dataclasses.dataclass(eq=False)
class LedgerEvent:
    """One event's history. ``number`` is also the event's payload, and follows commit order within a channel."""

    number: int
    channel: str
    is_scheduled: bool = False
    has_poison: bool = False
    was_committed: bool = False
    undone_at: float | None = None
    """The time when the database lost the event's commit."""
    looks_deleted: bool = False
    """Whether losing the commit left no trace, so that the row appears to have been deleted.

    This happens if a backup at most five seconds old, with no counter for the channel, is restored without a restart.
    """
    lacks_counter: bool = False
    """After the event was undone, the database had no counter for its channel."""
    due_at: float = 0.0
    recordings_undone_at: list[float] = dataclasses.field(default_factory=list)
    """The times when the database lost the outbox row that a worker had written for this scheduled event."""
    markings_undone_at: list[float] = dataclasses.field(default_factory=list)
    """The times when the database reverted to a state in which the event was unpublished."""
    replacements_undone_at: list[float] = dataclasses.field(default_factory=list)
    """The times when the database lost the record that one of the event's entries had been replaced."""
    kind: EventKind = "old"
    replayed_at: dict[Queue, float] = dataclasses.field(default_factory=dict)
    """The time of the event's latest replay by an operator, for each dead letter queue."""
    discarded_from: Queue | None = None
    was_offered_to_old_reader: bool = False
    """An old reader was running while the event was in the stream."""
    was_handled_undeclared: bool = False
    was_passed_while_pending: bool = False
    """While this event's replay was pending, the handler received a newer dead letter from the same channel."""

    @property
    def is_alive(self) -> bool:
        return self.was_committed and self.undone_at is None

    @property
    def has_key(self) -> bool:
        return ":" in self.channel


@dataclasses.dataclass(frozen=True)
class Overlap:
    """A webhook sent event ``later`` while the request for event ``earlier``, in the same channel, was in flight."""

    earlier: int
    later: int
    at: float
    is_one_process: bool


class Ledger:
    def __init__(self) -> None:
        self.events: list[LedgerEvent] = []
        """All events, indexed by event number."""
        self.setbacks: list[float] = []
        """The times when the database lost commits."""
        self.checks: list[float] = []
        """The start times of the workers' completed data loss checks, covering both Redis and the database."""
        self.cleanups: list[float] = []
        """The start times of the cleanups."""
        self.lease_losses: list[float] = []
        """The times when the readers lost their leases, because Redis restarted or the leases weren't renewed."""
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

    def restore_backup(
        self, now: float, before: Mapping[int, str], after: Mapping[int, str], *, has_restarted: bool
    ) -> None:
        """Record a loss of commits. ``before`` and ``after`` map event numbers to outbox row statuses."""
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
