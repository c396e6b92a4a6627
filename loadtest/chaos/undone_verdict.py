"""Verify delivery after a setback: a failover or restore in which the database lost commits.

``verify_undone`` compares the relay's list of undone events with the commits that were actually lost. The other
functions filter individually excused events out of a reader's deliveries, so that the usual rules can verify the rest.

See ``__init__.py`` for the terms.

The test identifies lost commits by reading the database before and after each setback. It verifies all other events as
usual, and adds these requirements:

- ``undone``: The list contains exactly the undone events that were published, once each and with their data. An alert
  reports them.
- ``outbox``: Apart from undone and replaced entries, Redis holds each event once and in order.
- ``consumer``, ``callback``: At the end, the database reflects each surviving event once, and no undone event.
- ``webhook``, ``task``: The backend receives no undone event more than 10 s after the setback.
- ``subscription``, ``projection``: Each may receive an undone or replaced entry once. If the subscription receives an
  undone event, its ``on_loss`` callback must be called.
- clients: A client that received an undone event is told to reload its room. Between two reloads, it receives
  consecutive sequence numbers, whether or not those events are later undone.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import Generic, NamedTuple, TypeVar

from loadtest.chaos.accounts import Case, Remark
from loadtest.chaos.facts import Applied, Evidence, Finding, Listed, Setback, mark_of, time_of
from loadtest.chaos.history import History
from loadtest.chaos.on_loss import OnLoss
from loadtest.harness.excuses import Excuse

__all__ = [
    "posted_too_late",
    "surviving_deliveries",
    "surviving_posts",
    "surviving_state",
    "verify_undone",
    "void_entries",
]

_MAX_REQUEST_SECONDS = 10.0
"""How long after a setback a webhook request that was already in flight may still arrive."""

_Item = TypeVar("_Item")


class _Surviving(NamedTuple, Generic[_Item]):
    kept: list[_Item]
    excused: list[tuple[str, Excuse]]
    """The ID of each event that was filtered out, with its excuse."""


def verify_undone(history: History) -> Iterator[Remark]:
    """Check that the relay lists exactly the published events that were undone, and notified their recipients."""
    evidence = history.evidence
    yield from _wrongly_listed(history)
    yield from _not_listed(history)
    yield from _not_notified(history)
    yield from posted_too_late(evidence)
    has_undone = any(one.status == "UNDONE" for one in evidence.listed)
    if has_undone and not evidence.undone_alert:
        yield Finding("operator", "lost", "", "undone events are listed, but there is no alert")
    if evidence.undone_alert and not has_undone:
        yield Finding("operator", "invented", "", "there is an alert about undone events, but none is listed")


def _wrongly_listed(history: History) -> Iterator[Finding]:
    evidence = history.evidence
    for listed in evidence.listed:
        what = f"{listed.channel}#{listed.sequence} ({listed.entry_id}) is listed as {listed.status}"
        if listed.status == "REPLACED":
            if not any(_may_follow_undone(listed, one) for one in evidence.setbacks):
                yield Finding("undone", "invented", listed.event_id, f"{what}, but it follows no lost event")
            continue
        lost = [one.lost[listed.event_id] for one in history.lost_in(listed.event_id, listed.sequence)]
        if not lost:
            yield Finding("undone", "invented", listed.event_id, f"{what}, but the database has not lost it")
        elif (listed.channel, listed.payload) != (lost[0].channel, lost[0].payload):
            yield Finding("undone", "invented", listed.event_id, f"{what}, with other data than it had")

    counts = collections.Counter((one.event_id, one.sequence) for one in evidence.listed if one.status == "UNDONE")
    for (event_id, sequence), count in counts.items():
        if count > max(1, len(history.lost_in(event_id, sequence))):
            yield Finding("undone", "duplicated", event_id, f"#{sequence} is listed {count} times")


def _may_follow_undone(listed: Listed, setback: Setback) -> bool:
    lost = [row for row in setback.lost.values() if row.channel == listed.channel]
    return any(row.sequence < listed.sequence and row.created <= time_of(listed.entry_id) for row in lost)


def _not_listed(history: History) -> Iterator[Remark]:
    """Find the undone events that were published but are missing from the relay's list.

    An event counts as published if its entry was ever observed, or if its lost row had an entry ID.
    """
    evidence = history.evidence
    listed = {(one.event_id, one.sequence) for one in evidence.listed if one.status == "UNDONE"}
    still_there = {(one.id, one.event_id) for one in evidence.entries}
    last_lost = {(id_, row.sequence): setback for setback in evidence.setbacks for id_, row in setback.lost.items()}
    for (event_id, sequence), setback in last_lost.items():
        entries = history.entries_of(event_id, sequence)
        if not entries or not history.is_undone(event_id, sequence):
            continue
        row = setback.lost[event_id]
        is_listed = (event_id, sequence) in listed
        is_owed = any(
            (entry_id, event_id) in still_there
            or not evidence.reconciliation_may_have_missed(row.channel, entry_id, event_id, setback)
            for entry_id in entries
        )
        if is_owed:
            yield Case("undone", str(sequence), event_id)
        if is_listed:
            continue
        if is_owed:
            yield Finding("undone", "lost", event_id, f"{row} was sent as {entries[-1]} and undone, but is not listed")
        else:
            yield Case("undone", str(sequence), event_id, Excuse.GONE_BEFORE_THE_LOOK)


def _not_notified(history: History) -> Iterator[Finding]:
    on_loss = OnLoss(history)
    for entry in history.evidence.heard_entries:
        if not history.is_undone(entry.event_id, entry.sequence):
            continue
        setbacks = history.lost_in(entry.event_id, entry.sequence)
        if not any(on_loss.was_notified_of_undone(entry, setback) for setback in setbacks):
            about = f"the listener got the undone {entry.channel}#{entry.sequence}, and on_loss was not called in time"
            yield Finding("subscription", "invented", entry.event_id, about)


def posted_too_late(evidence: Evidence) -> Iterator[Finding]:
    """Find the undone events that the backend received long after their setback."""
    for setback in evidence.setbacks:
        for event_id in setback.lost.keys() - evidence.rows.keys():
            is_lost_again = any(event_id in other.lost for other in evidence.setbacks if other.began > setback.began)
            if not is_lost_again and evidence.last_posted.get(event_id, 0.0) > setback.over + _MAX_REQUEST_SECONDS:
                about = f"the backend got the undone {setback.lost[event_id]} after the setback"
                yield Finding("webhook", "invented", event_id, about)


def void_entries(history: History) -> dict[tuple[str, str], Excuse]:
    """Return the excuse for each undone or replaced entry, by (entry ID, event ID)."""
    void = {}
    for listed in history.ever_listed:
        void[listed.entry_id, listed.event_id] = Excuse.UNDONE if listed.status == "UNDONE" else Excuse.SLIPPED_IN
    for setback in history.evidence.setbacks:
        for event_id, row in setback.lost.items():
            if history.is_undone(event_id, row.sequence):
                void |= {(entry_id, event_id): Excuse.UNDONE for entry_id in history.entries_of(event_id, row.sequence)}
    return void


def surviving_deliveries(history: History, heard: Sequence[tuple[str, str]]) -> _Surviving[tuple[str, str]]:
    """Remove the allowed anomalies from a subscription's deliveries.

    A listener that received a replaced entry doesn't have to receive its replacement. It may also receive an event once
    more each time the event is lost and recorded again, even with the same sequence number. No entry is excused twice.
    """
    evidence = history.evidence
    void = void_entries(history)
    undone = {(one.id, one.event_id) for one in evidence.heard_entries if history.is_undone(one.event_id, one.sequence)}
    with_valid_entry = {event_id for entry_id, event_id in heard if (entry_id, event_id) not in void}
    last_entry = {event_id: entry_id for entry_id, event_id in heard}
    used: set[tuple[str, float]] = set()

    def excuse_of(entry_id: str, event_id: str) -> Excuse | None:
        if (entry_id, event_id) in undone:
            return Excuse.UNDONE
        lost_in = [one for one in evidence.setbacks if event_id in one.lost and time_of(entry_id) < one.over]
        unused = [one for one in lost_in if (event_id, one.began) not in used]
        if unused and entry_id != last_entry[event_id]:
            used.add((event_id, unused[0].began))
            return Excuse.RECORDED_AGAIN
        stands_for_its_event = event_id in evidence.rows and event_id not in with_valid_entry
        return None if stands_for_its_event else void.get((entry_id, event_id))

    surviving: _Surviving[tuple[str, str]] = _Surviving([], [])
    excused: set[tuple[str, str]] = set()
    for entry_id, event_id in heard:
        excuse = excuse_of(entry_id, event_id)
        if excuse is None or (entry_id, event_id) in excused:
            surviving.kept.append((entry_id, event_id))
        else:
            excused.add((entry_id, event_id))
            surviving.excused.append((event_id, excuse))
    return surviving


def surviving_posts(evidence: Evidence, posted: Sequence[str]) -> _Surviving[str]:
    """Reduce the webhook's deliveries to the first arrival of each surviving event.

    The backend logs only event IDs, which don't distinguish versions. If an event was lost and recorded again, the
    arrival that counts is the first one after its predecessor in the channel.
    """
    lost = {event_id for setback in evidence.setbacks for event_id in setback.lost}
    positions = collections.defaultdict(list)
    for position, event_id in enumerate(posted):
        positions[event_id].append(position)
    counts_at = {event_id: found[0] for event_id, found in positions.items() if event_id not in lost}

    ids = {(row.channel, row.sequence): event_id for event_id, row in evidence.rows.items()}
    recorded_again = lost & evidence.rows.keys() & positions.keys()
    for event_id in sorted(recorded_again, key=lambda event_id: evidence.rows[event_id].sequence):
        row = evidence.rows[event_id]
        before = counts_at.get(ids.get((row.channel, row.sequence - 1), ""), -1)
        counts_at[event_id] = next(
            (position for position in positions[event_id] if position > before), positions[event_id][-1]
        )

    undone = [(event_id, Excuse.UNDONE) for event_id in positions.keys() - counts_at.keys()]
    return _Surviving(sorted(counts_at, key=counts_at.__getitem__), undone)


def surviving_state(history: History, state: Sequence[tuple[str, Applied]]) -> _Surviving[tuple[str, Applied]]:
    """Remove the allowed anomalies from a projection's state.

    A projection doesn't roll back undone or replaced entries, so each such entry excuses one item in the state.

    ``state`` lists everything that one process applied, as (channel, event) pairs.
    """
    evidence = history.evidence
    spare = collections.defaultdict(list)
    for setback in evidence.setbacks:
        for event_id, row in setback.lost.items():
            if history.is_undone(event_id, row.sequence):
                spare[row.channel, Applied(row.sequence, mark_of(event_id))].append((event_id, Excuse.UNDONE))
    for listed in {one for one in history.ever_listed if one.status == "REPLACED"}:
        applied = Applied(listed.sequence, mark_of(listed.event_id))
        spare[listed.channel, applied].append((listed.event_id, Excuse.SLIPPED_IN))

    wanted = {(row.channel, Applied(row.sequence, mark_of(id_))) for id_, row in evidence.rows.items()}
    to_come = collections.Counter(state)
    surviving: _Surviving[tuple[str, Applied]] = _Surviving([], [])
    for one in state:
        to_come[one] -= 1
        is_the_surviving_one = one in wanted and not to_come[one]
        if spare.get(one) and not is_the_surviving_one:
            surviving.excused.append(spare[one].pop())
        else:
            surviving.kept.append(one)
    return surviving
