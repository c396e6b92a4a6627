"""Compares the end of a schedule with the promises of the README. Each check looks at single events.

A schedule is one simulated interleaving of jobs and faults. An event is undone if the database has lost its commit. The
relay lists the stream entries of such events in a table. An excuse is an anomaly that the manual allows.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from loadtest.schedules.end import End
from loadtest.schedules.excuses import Excuse, Excuses
from loadtest.schedules.ledger import LedgerEvent
from loadtest.schedules.process import Subscriber


@dataclasses.dataclass(frozen=True)
class Finding:
    """A promise that does not hold for the event with this ``number``, or for none in particular."""

    kind: str
    number: int | None = None
    excuse: Excuse | None = None
    detail: str = ""

    def __str__(self) -> str:
        event = "" if self.number is None else f": event {self.number}"
        detail = f": {self.detail}" if self.detail else ""
        return f"{self.kind}{event}{detail}"


class Verdict:
    def __init__(self, end: End) -> None:
        self._end = end
        self._events = end.ledger.events
        self._alive = end.ledger.alive()
        self._excuses = Excuses(end)

    def findings(self) -> list[Finding]:
        """All findings, including allowed anomalies."""
        found = [*self._of_rows(), *self._of_stream(), *self._of_undone_events(), *self._of_trimming()]
        if self._end.schedule.readers:
            found += self._of_consumer()
        for subscriber in self._end.subscribers:
            found += self._of_subscription(subscriber)
        return found

    # The outbox and the stream

    def _of_rows(self) -> Iterator[Finding]:
        for why in self._end.alerts:
            excuse = self._excuses.too_old() if "older than the outbox keeps" in why else None
            yield Finding("left to the operator", excuse=excuse, detail=why)
        for row in self._end.rows.values():
            own_entries = {entry.id for entry in self._end.ever if entry.number == row.number}
            if row.status in ("PENDING", "IN_PROGRESS"):
                yield Finding("stuck", row.number)
            elif row.status == "DEAD_LETTER":
                yield Finding("dead letter", row.number, self._excuses.dead(row), row.error or "")
            if not own_entries.issuperset(row.entry_ids.split()):
                yield Finding("marked, but not sent", row.number)

    def _of_stream(self) -> Iterator[Finding]:
        for entry in self._end.ever:
            event = self._events[entry.number]
            if not event.was_committed:
                yield Finding("sent, but rolled back", entry.number)
            if entry.added_at < event.due_at:
                yield Finding("sent before it was due", entry.number)
        numbers = [entry.number for entry in self._end.valid]
        for event in self._missing(numbers):
            yield Finding("lost", event.number, self._excuses.lost(event))
        for event in self._repeated(numbers):
            yield Finding("twice in the stream", event.number, self._excuses.twice_in_stream(event))
        for event in self._overtaken(numbers):
            yield Finding("out of order in the stream", event.number, self._excuses.overtaken(event))

    def _of_trimming(self) -> Iterator[Finding]:
        """Check that Redis stores the deployment's retention.

        The settings of a short-lived process must not outlast it.
        """
        schedule = self._end.schedule
        expected = "0" if schedule.readers else str(schedule.retention * 1000)
        for found in sorted(set(self._end.retentions_ms) - {expected}):
            yield Finding("another retention in Redis", detail=f"{found} ms")

    def _of_undone_events(self) -> Iterator[Finding]:
        for entry in self._end.valid:
            event = self._events[entry.number]
            if event.undone_at is not None:
                yield Finding("undone, but not listed", event.number, self._excuses.not_listed(event))
        for (number, _), status in self._end.listed.items():
            event = self._events[number]
            if status == "UNDONE" and event.is_alive:
                yield Finding("listed, but not undone", number, self._excuses.recorded_again(event))

    # Readers

    def _of_consumer(self) -> Iterator[Finding]:
        effects = self._end.effects
        for event in self._missing(effects):
            yield Finding("not consumed", event.number)
        for event in self._repeated(effects):
            yield Finding("consumed twice", event.number)
        for event in self._overtaken(effects):
            yield Finding("consumed out of order", event.number, self._excuses.overtaken(event))
        for number in effects:
            event = self._events[number]
            if not event.is_alive:
                yield Finding("consumed, but undone", number, self._excuses.not_listed(event))

    def _of_subscription(self, subscriber: Subscriber) -> Iterator[Finding]:
        numbers = subscriber.numbers
        for event in self._missing(numbers) if subscriber.is_running else ():
            if event.number > subscriber.started_after:
                yield Finding("missed by a subscription", event.number, self._excuses.missed(subscriber, event))
        for event in self._repeated(numbers):
            # It may come once more for each recording that was undone.
            is_explained = numbers.count(event.number) <= 1 + len(event.recordings_undone_at)
            excuse = self._excuses.recorded_again(event) if is_explained else None
            yield Finding("twice in a subscription", event.number, excuse)
        for event in self._overtaken(numbers):
            excuse = Excuse.SLIPPED_IN if self._excuses.undone_predecessors(event) else self._excuses.overtaken(event)
            yield Finding("out of order in a subscription", event.number, excuse)

    # Delivery violations among the surviving events

    def _missing(self, numbers: Iterable[int]) -> list[LedgerEvent]:
        """The surviving events that are not among ``numbers``.

        A dead letter has a finding of its own.
        """
        dead = {row.number for row in self._end.rows.values() if row.status == "DEAD_LETTER"}
        accounted_for = dead.union(numbers)
        return [event for event in self._alive if event.number not in accounted_for]

    def _repeated(self, numbers: Iterable[int]) -> list[LedgerEvent]:
        counts = Counter(numbers)
        return [event for event in self._alive if counts[event.number] > 1]

    def _overtaken(self, numbers: Sequence[int]) -> Iterator[LedgerEvent]:
        """The events that arrived after a later event of their channel.

        An event whose first recording was undone overtakes none: the reader may have received that recording.
        """
        came: list[LedgerEvent] = []
        for event in (self._events[number] for number in dict.fromkeys(numbers)):
            if not (event.is_alive and event.has_key):
                continue
            if any(each.channel == event.channel and self._end.is_before(event, each) for each in came):
                yield event
            if not event.recordings_undone_at:
                came.append(event)
