"""Decide whether a documented limit (an *excuse*) explains a violated guarantee.

An excuse applies only if its cause affected the event in question. ``harness/excuses.py`` lists them.

- A *setback* is a database failover or restore that loses commits.
- An event is *undone* if the database lost its commit. The relay *lists* such events' stream entries in a table.
- An event's *recording* is the insertion of its outbox row, and its *marking* is the update to PUBLISHED.
- After a setback, new events reuse the undone events' sequence numbers. If 4 and 5 were undone, Redis may accept the
  new 6 as the successor of the old 5, before the new 4 and 5 arrive. The 6 has then *slipped in*.
"""

from __future__ import annotations

import itertools
import math

from loadtest.harness.excuses import Excuse
from loadtest.schedules.end import End, Row
from loadtest.schedules.ledger import LedgerEvent, Overlap
from loadtest.schedules.process import Subscriber
from loadtest.schedules.servers import Entry
from loadtest.schedules.steps import CONSUMER_LEASE_SECONDS, MAX_ATTEMPTS, Script

_LATE_SEND_SECONDS = 60
_DEDUP_WINDOW = 600
_FOLLOW_UP_SECONDS = 120


class Excuses:
    """Finds the excuse for a finding. Each kind of finding has a method, which returns None if no excuse applies."""

    def __init__(self, end: End) -> None:
        self._end = end
        self._ledger = end.ledger

    def too_old(self) -> Excuse | None:
        """Explain the worker's alert that lost entries are "older than the outbox keeps".

        The relay should repair Redis data loss by itself, so any alert that asks for an operator needs an excuse.
        Either the cleanup really deleted a lost event, or no worker ran for so long that the relay can't rule that out.
        """
        end = self._end
        cleaned_up = [event for event in self._ledger.alive() if event.number not in end.rows]
        if any(self._has_lost(entry) for event in cleaned_up for entry in end.entries_of(event)):
            return Excuse.CLEANED_UP
        gaps = (later - earlier for earlier, later in itertools.pairwise(self._ledger.checks))
        without_worker = max(gaps, default=0.0)
        # A consumer may need entries past the stream's retention period, so the repair has to look further back.
        if end.schedule.readers and without_worker > end.schedule.retention:
            return Excuse.CANNOT_TELL
        was_raised = any(isinstance(each, Script) and "endless" in each.asks_for for each in end.schedule.steps)
        # A script that asks for endless retention also extends the repair. That excuses the alert only if no worker ran
        # for the outbox's whole retention period, which most schedules set to twice the stream's.
        return Excuse.CANNOT_TELL if was_raised and without_worker > 2 * end.schedule.retention else None

    def dead(self, row: Row) -> Excuse | None:
        """Explain an outbox dead letter.

        The only excuse is a poison event that used up its attempts. Killing a poller also costs its claimed events an
        attempt, but that rule exists to stop events that crash pollers, and schedules contain no such events.
        """
        was_refused = self._ledger.events[row.number].has_poison and row.attempts >= MAX_ATTEMPTS
        return Excuse.REFUSED if was_refused else None

    def lost(self, event: LedgerEvent) -> Excuse | None:
        """Explain an event missing from the stream. A separate check, with no excuses, covers the consumer."""
        expired = self._end.faults_ended_at - self._end.schedule.retention
        entries = self._end.entries_of(event)
        is_past_retention = bool(entries) and all(entry.added_at < expired for entry in entries)
        return Excuse.TRIMMED if is_past_retention else None

    def missed(self, subscriber: Subscriber, event: LedgerEvent) -> Excuse | None:
        trimmed = [entry for entry in self._end.entries_of(event) if entry.is_trimmed]
        was_told = any(at >= entry.last_seen_at for entry in trimmed for at in subscriber.trim_notified_at)
        return Excuse.TRIMMED_UNREAD if was_told else self.lost(event)

    def twice_in_stream(self, event: LedgerEvent) -> Excuse | None:
        *earlier, _ = (entry for entry in self._end.valid if entry.number == event.number)
        # An event that is recorded again after a setback can get a second entry. The relay should list the first as
        # undone, which removes it from ``valid``. An excuse for not listing it therefore also excuses the duplicate.
        undone = [(entry, at) for entry in earlier for at in event.recordings_undone_at]
        not_listed = next(filter(None, itertools.starmap(self._entry_not_listed, undone)), None)
        sent_again = self._trimmed_and_sent_again(event) or self._forgotten(event) or self._replaced_again(event)
        return sent_again or not_listed

    def overtaken(self, event: LedgerEvent) -> Excuse | None:
        if any(self._was_gone_before_scan(entry) for entry in self.undone_predecessors(event)):
            return Excuse.SLIPPED_IN
        if any(map(self._is_of_unknown_server, self._overtakers(event))):
            return Excuse.UNKNOWN_SERVER
        return self._trimmed_and_sent_again(event) or self._given_up(event)

    def recorded_again(self, event: LedgerEvent) -> Excuse | None:
        return Excuse.RECORDED_AGAIN if event.recordings_undone_at else None

    def not_listed(self, event: LedgerEvent) -> Excuse | None:
        if event.undone_at is None:
            return None
        excuses = (self._entry_not_listed(entry, event.undone_at) for entry in self._end.entries_of(event))
        return next(filter(None, excuses), Excuse.LOOKS_DELETED if event.looks_deleted else None)

    def overlap(self, overlap: Overlap) -> Excuse | None:
        """Explain overlapping requests from two processes: one may not know yet that a fault ended its lease."""
        was_lost = any(0 <= overlap.at - at < CONSUMER_LEASE_SECONDS for at in self._ledger.lease_losses)
        return Excuse.LEASE_LOST if was_lost and not overlap.is_one_process else None

    def undone_predecessors(self, overtaken: LedgerEvent) -> list[Entry]:
        """Return the undone entries that let later events overtake ``overtaken``.

        For example, after sequence numbers 4 and 5 are undone, Redis may accept a new 6 and 7 as successors of the old
        5, ahead of the new 4 and 5. The result then contains the old 5.
        """
        found = []
        for entry in self._overtakers(overtaken):
            before = [each for each in entry.earlier if self._end.event_of(each).channel == overtaken.channel]
            while before and not self._may_be_undone(before[-1]) and self._is_early(before[-1]):
                before.pop()
            if before and self._may_be_undone(before[-1]):
                found.append(before[-1])
        return found

    def _overtakers(self, overtaken: LedgerEvent) -> list[Entry]:
        """Return the entries of later events in the channel that were added before this event's last entry."""
        last = max((entry.added_at for entry in self._end.entries_of(overtaken)), default=0.0)
        later = [each for each in self._ledger.alive() if each.channel == overtaken.channel]
        later = [each for each in later if self._end.is_before(overtaken, each)]
        return [entry for each in later for entry in self._end.entries_of(each) if entry.added_at <= last]

    def _trimmed_and_sent_again(self, event: LedgerEvent) -> Excuse | None:
        """Explain an event that was resent after its entry was trimmed.

        Both the trimming and a setback must have happened before the event was resent.
        """
        for first, repeat in itertools.combinations(self._end.entries_of(event), 2):
            was_trimmed = first.is_trimmed and first.last_seen_at <= repeat.added_at
            if was_trimmed and any(at < repeat.added_at for at in self._ledger.setbacks):
                return Excuse.SENT_AGAIN
        return None

    def _forgotten(self, event: LedgerEvent) -> Excuse | None:
        """Explain a duplicate sent after the deduplication window.

        There are two causes. Both also require that Redis couldn't detect the duplicate by its sequence number.

        - The database lost the event's marking, so the relay sent the event again.
        - Redis lost the event, the worker resent it, and Redis then reverted to a copy with the original entry. The
          resent entry is now missing from ``history``, so the worker sent the event once more.
        """
        first, *_, last = (entry for entry in self._end.valid if entry.number == event.number)
        if last.added_at - first.added_at <= _DEDUP_WINDOW:
            return None
        setbacks = [at for at in self._ledger.setbacks if at < last.added_at]
        has_lost_marking = any(first.added_at < at < last.added_at for at in event.markings_undone_at)
        lacks_sequence = not event.has_key or len(setbacks) > 1
        if has_lost_marking and lacks_sequence:
            return Excuse.MARKING_LOST
        was_repaired = any(entry not in self._end.history for entry in self._end.entries_of(event))
        sequence_is_forgotten = bool(setbacks) or not event.has_key
        return Excuse.FORGOTTEN if was_repaired and sequence_is_forgotten else None

    def _replaced_again(self, event: LedgerEvent) -> Excuse | None:
        """Explain a duplicate caused by repairing a channel's order twice.

        For example, event 6 slips in, so the worker resends it after the new 4 and 5. A second setback then erases the
        database's record of that repair, and the worker resends 6 again. The two resent entries are the duplicates.
        """
        first, *_, last = (entry for entry in self._end.valid if entry.number == event.number)
        has_lost_repair = any(first.added_at < at < last.added_at for at in event.replacements_undone_at)
        is_forgotten = last.added_at - first.added_at > _DEDUP_WINDOW
        return Excuse.REPLACED_AGAIN if has_lost_repair and is_forgotten else None

    def _given_up(self, event: LedgerEvent) -> Excuse | None:
        """Explain a late event that the relay had stopped waiting for.

        Redis lost the event and its retention period expired. The database then reverted to a state in which the event
        was unpublished, so it was sent again.
        """
        first, *others = self._end.entries_of(event)
        expired_at = first.added_at + self._end.schedule.retention
        came_again = any(expired_at < at < entry.added_at for at in event.markings_undone_at for entry in others)
        return Excuse.GIVEN_UP if came_again and first not in self._end.history else None

    def _entry_not_listed(self, entry: Entry, undone_at: float) -> Excuse | None:
        if self._was_gone_before_scan(entry):
            return Excuse.GONE_BEFORE_THE_LOOK
        if self._looks_cleaned_up(entry):
            return Excuse.LOOKS_CLEANED_UP
        if entry.added_at > undone_at + _LATE_SEND_SECONDS and not self._is_soon_followed(entry):
            return Excuse.SENT_LATE
        return Excuse.UNKNOWN_SERVER if self._is_of_unknown_server(entry) else None

    def _was_gone_before_scan(self, entry: Entry) -> bool:
        """Return whether Redis lost or trimmed the entry before a worker scanned for undone events.

        Scans before the last setback don't count, because the setback may have erased their results.
        """
        last_setback = max(self._ledger.setbacks, default=0.0)
        was_scanned = any(at > last_setback for at in entry.checked_at)
        return (entry.was_lost or entry.is_trimmed) and not was_scanned

    def _looks_cleaned_up(self, entry: Entry) -> bool:
        """Return whether the relay could mistake the entry's undone row for one that a cleanup deleted.

        This requires that a cleanup ran between the last setback and the next scan, when the row was old enough to be
        deleted. The channel must also have no sequence counter in the database, because a counter below the entry's
        sequence number would prove that the commit was lost.
        """
        last_setback = max(self._ledger.setbacks, default=0.0)
        first_scan = min((at for at in entry.checked_at if at > last_setback), default=math.inf)
        expired_at = entry.added_at + self._end.schedule.retention_of_rows
        was_passed = any(max(last_setback, expired_at) <= at <= first_scan for at in self._ledger.cleanups)
        return self._end.event_of(entry).lacks_counter and was_passed

    def _has_lost(self, entry: Entry) -> bool:
        """Return whether Redis lost the entry. Moving to another Redis counts as losing all entries."""
        return entry.was_lost or entry not in self._end.history

    def _is_of_unknown_server(self, entry: Entry) -> bool:
        """Return whether the entry came from a database server that isn't registered in Redis.

        Processes register each new primary in Redis, so that the relay can later recognize the entries that came from
        it. The documented limit takes two setbacks: one promotes the server, and the next loses its commits. Redis must
        also have failed, or there is no excuse for the missing registration.
        """
        has_failed_twice = len(self._ledger.setbacks) > 1
        is_unknown = entry in self._end.history and entry.origin not in self._end.known_origins
        return has_failed_twice and self._end.redis_has_failed and is_unknown

    def _is_soon_followed(self, late: Entry) -> bool:
        """Return whether a new event reused this entry's sequence number soon after the entry was added."""
        channel = self._end.event_of(late).channel
        return any(
            late.sequence is not None
            and entry.sequence == late.sequence
            and entry.added_at < late.added_at + _FOLLOW_UP_SECONDS
            for entry in self._end.history
            if late in entry.earlier and self._end.event_of(entry).channel == channel
        )

    def _is_early(self, entry: Entry) -> bool:
        """Return whether the entry reached Redis ahead of an earlier event in its channel."""
        event = self._end.event_of(entry)
        sent = {each.number for each in entry.earlier}
        of_channel = (each for each in self._ledger.alive() if each.channel == event.channel)
        return any(each.number not in sent for each in of_channel if self._end.is_before(each, event))

    def _may_be_undone(self, entry: Entry) -> bool:
        """Return whether the database lost a commit that may have produced this entry.

        That is either the application's commit or, for a timer (``record(at=...)``), the worker's later commit of the
        outbox row. In the second case, the timer itself survives and fires again.
        """
        event = self._end.event_of(entry)
        return event.undone_at is not None or bool(event.recordings_undone_at)
