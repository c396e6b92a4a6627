"""Check a schedule's final state against the README's delivery guarantees, event by event.

An event is *undone* if the database lost its commit. The relay *lists* such events' stream entries in a table. An
*excuse* is a documented limit that allows a violation.

With --replays
--------------

After the last step, the handler is fixed and all processes are upgraded. The verdict runs before and after the operator
replays the remaining dead letters, with these extra requirements:

- Each event is applied once, is a dead letter, or was discarded. Two consumer arguments allow exceptions:
  - With ``unknown="ack"``, a rolled-back process may skip an event whose type or version it doesn't know. It must not
    skip a replay of one of the consumer's dead letters.
  - With ``on_dead_letter="block"``, events may still be waiting behind a dead letter in their channel.
- Handlers receive only the types and versions they declared.
- If several of a channel's dead letters are waiting to be replayed, the consumer starts with the oldest.
- With ``on_replay="decline"``, a consumer's dead letter is never applied after a later event in its channel, nor
  while an older one that can still be applied in order is open.
- Every requested replay finishes. The final one applies all dead letters, except those that ``on_replay="decline"``
  rules out.

If the seed is a multiple of 3, the consumer is a webhook on up to three shards, with a simulated backend that is
sometimes slow. To keep a channel's events in order, the webhook must wait for one request to finish before it sends the
next. Requests may overlap only in these cases:

- The channel has no key (``room`` rather than ``room:A``), so its events are unordered.
- The process that sent the earlier request has exited, so no other process can know about that request.
- A fault ended a process's lease, and another process took over. The first may not notice for up to ``consumer_lease``
  seconds.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from loadtest.harness.excuses import Excuse
from loadtest.schedules.end import End
from loadtest.schedules.excuses import Excuses
from loadtest.schedules.ledger import LedgerEvent
from loadtest.schedules.process import Subscriber
from loadtest.schedules.steps import Policies
from zzol_relay.base.matched_texts import OLDER_THAN_OUTBOX


@dataclasses.dataclass(frozen=True)
class Finding:
    """A violated guarantee. ``number`` identifies the affected event, if there is one."""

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
        """Return all findings, including excused ones."""
        # List overlaps first, because shrinking targets the first finding. An overlap ends recovery early, so the other
        # findings may only reflect unfinished work.
        found = list(self._check_requests())
        found += [*self._check_rows(), *self._check_stream(), *self._check_undone_events(), *self._check_trimming()]
        if self._end.schedule.readers:
            found += self._check_consumer()
        if self._end.schedule.policies is not None:
            found += self._check_replays(self._end.schedule.policies)
            found += self._check_dead_letters(self._end.schedule.policies)
        for subscriber in self._end.subscribers:
            found += self._check_subscription(subscriber)
        return found

    # The outbox and the stream

    def _check_rows(self) -> Iterator[Finding]:
        for why in self._end.alerts:
            excuse = self._excuses.too_old() if OLDER_THAN_OUTBOX in why else None
            yield Finding("left to the operator", excuse=excuse, detail=why)
        for row in self._end.rows.values():
            own_entries = {entry.id for entry in self._end.all_entries if entry.number == row.number}
            if row.status in ("PENDING", "IN_PROGRESS"):
                yield Finding("stuck", row.number)
            elif row.status == "DEAD_LETTER":
                yield Finding("dead letter", row.number, self._excuses.dead(row), row.error or "")
            if not own_entries.issuperset(row.entry_ids.split()):
                yield Finding("marked, but not sent", row.number)

    def _check_stream(self) -> Iterator[Finding]:
        for entry in self._end.all_entries:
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

    def _check_trimming(self) -> Iterator[Finding]:
        """Check that Redis stores the deployment's retention period, not one left behind by a short-lived process."""
        schedule = self._end.schedule
        expected = "0" if schedule.readers else str(schedule.retention * 1000)
        for found in sorted(set(self._end.retentions_ms) - {expected}):
            yield Finding("another retention in Redis", detail=f"{found} ms")

    def _check_undone_events(self) -> Iterator[Finding]:
        for entry in self._end.valid:
            event = self._events[entry.number]
            if event.undone_at is not None:
                yield Finding("undone, but not listed", event.number, self._excuses.not_listed(event))
        for (number, _), status in self._end.listed.items():
            event = self._events[number]
            if status == "UNDONE" and event.is_alive:
                yield Finding("listed, but not undone", number, self._excuses.recorded_again(event))

    # Readers

    def _check_consumer(self) -> Iterator[Finding]:
        effects = self._end.effects
        for event in self._missing(effects):
            if not self._is_accounted_for(event):
                yield Finding("not consumed", event.number)
        for event in self._repeated(effects):
            yield Finding("consumed twice", event.number)
        for event in self._overtaken(effects):
            if "consumer" not in event.replayed_at:
                yield Finding("consumed out of order", event.number, self._excuses.overtaken(event))
        for number in effects:
            event = self._events[number]
            if not event.is_alive:
                yield Finding("consumed, but undone", number, self._excuses.not_listed(event))

    def _check_requests(self) -> Iterator[Finding]:
        for overlap in self._end.ledger.overlaps:
            sender = "the same process" if overlap.is_one_process else "another process"
            detail = f"{sender} was sending event {overlap.earlier}"
            yield Finding("overlapping requests", overlap.later, self._excuses.overlap(overlap), detail)

    def _check_subscription(self, subscriber: Subscriber) -> Iterator[Finding]:
        numbers = subscriber.numbers
        for event in self._missing(numbers) if subscriber.is_running else ():
            if event.number > subscriber.started_after:
                yield Finding("missed by a subscription", event.number, self._excuses.missed(subscriber, event))
        for event in self._repeated(numbers):
            # The event may be delivered one extra time for each time the database lost its outbox row.
            is_explained = numbers.count(event.number) <= 1 + len(event.recordings_undone_at)
            excuse = self._excuses.recorded_again(event) if is_explained else None
            yield Finding("twice in a subscription", event.number, excuse)
        for event in self._overtaken(numbers):
            excuse = Excuse.SLIPPED_IN if self._excuses.undone_predecessors(event) else self._excuses.overtaken(event)
            yield Finding("out of order in a subscription", event.number, excuse)

    # Dead letters and their replays

    def _check_replays(self, policies: Policies) -> Iterator[Finding]:
        for event in self._events:
            if event.was_handled_undeclared:
                yield Finding("handled, but not declared", event.number)
            if event.was_passed_while_pending:
                yield Finding("replayed out of order", event.number)
            if event.discarded_from is not None and event.number in self._end.effects:
                yield Finding("consumed, but discarded", event.number)
            if policies.on_replay == "decline" and self._was_replayed_after_newer(event):
                yield Finding("not declined", event.number)

    def _check_dead_letters(self, policies: Policies) -> Iterator[Finding]:
        end = self._end
        for event in self._repeated(letter.number for letter in end.dead_letters):
            yield Finding("twice a dead letter", event.number)
        for letter in end.dead_letters:
            event = self._events[letter.number]
            is_dead = letter.status == "DEAD_LETTER"
            was_replayed_after_fix = event.replayed_at.get("consumer", 0.0) > end.faults_ended_at
            if letter.status == "PENDING":
                yield Finding("replay stuck", event.number)
            elif is_dead and event.number in end.effects:
                yield Finding("consumed, but listed as dead", event.number)
            elif is_dead and was_replayed_after_fix and not self._may_be_declined(event, policies):
                yield Finding("dead again without a cause", event.number)

    def _is_accounted_for(self, event: LedgerEvent) -> bool:
        """Return whether an unapplied event is a dead letter, was discarded, or is exempt under the policies."""
        policies = self._end.schedule.policies
        if policies is None:
            return False
        statuses = {letter.number: letter.status for letter in self._end.dead_letters}
        if event.number in statuses or "consumer" in event.replayed_at:
            expected = "DISCARDED" if event.discarded_from == "consumer" else "DEAD_LETTER"
            return statuses.get(event.number) == expected
        dead_channels = {self._events[number].channel for number, status in statuses.items() if status == "DEAD_LETTER"}
        is_blocked = policies.on_dead_letter == "block" and event.channel in dead_channels
        return is_blocked or self._may_be_ignored(event, policies)

    def _may_be_ignored(self, event: LedgerEvent, policies: Policies) -> bool:
        return policies.unknown == "ack" and event.kind != "old" and event.was_offered_to_old_reader

    def _may_be_declined(self, event: LedgerEvent, policies: Policies) -> bool:
        """Return whether the consumer declines late replays and has applied a later event in the channel."""
        later = (each for each in self._alive if each.channel == event.channel and each.number > event.number)
        is_overtaken = any(each.number in self._end.effects for each in later)
        return policies.on_replay == "decline" and event.has_key and is_overtaken

    def _was_replayed_after_newer(self, event: LedgerEvent) -> bool:
        """Return whether the event is a replayed consumer dead letter, applied after a later event in its channel."""
        effects = self._end.effects
        if not (event.has_key and "consumer" in event.replayed_at and event.number in effects):
            return False
        before = (self._events[number] for number in effects[: effects.index(event.number)])
        return any(each.channel == event.channel and each.number > event.number for each in before)

    # Delivery violations among the surviving events

    def _missing(self, numbers: Iterable[int]) -> list[LedgerEvent]:
        """Return the surviving events that aren't in ``numbers``.

        Outbox dead letters are excluded because they get a separate finding. Those that the operator discarded don't
        count as missing either.
        """
        dead = {row.number for row in self._end.rows.values() if row.status == "DEAD_LETTER"}
        discarded = {row.number for row in self._end.rows.values() if row.status == "DISCARDED"}
        discarded &= {event.number for event in self._alive if event.discarded_from == "outbox"}
        accounted_for = dead.union(discarded, numbers)
        return [event for event in self._alive if event.number not in accounted_for]

    def _repeated(self, numbers: Iterable[int]) -> list[LedgerEvent]:
        counts = Counter(numbers)
        return [event for event in self._alive if counts[event.number] > 1]

    def _overtaken(self, numbers: Sequence[int]) -> Iterator[LedgerEvent]:
        """Yield the events that arrived after a later event in their channel.

        A scheduled event whose first outbox row was lost never counts as overtaking, because the reader may have
        received it from that earlier row. Events that the operator replayed from the outbox are expected to be late.
        """
        came: list[LedgerEvent] = []
        for event in (self._events[number] for number in dict.fromkeys(numbers)):
            if not (event.is_alive and event.has_key):
                continue
            is_late = any(each.channel == event.channel and self._end.is_before(event, each) for each in came)
            if is_late and "outbox" not in event.replayed_at:
                yield event
            if not event.recordings_undone_at:
                came.append(event)
