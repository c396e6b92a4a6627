"""What the verdict does when the database has gone back.

``judge_undone`` compares the relay's list of undone events with the commits that the database has lost.
``without_undone`` then takes out what nobody could prevent, and the usual rules judge the rest.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence

from loadtest.chaos.facts import (
    Applied,
    Client,
    Entry,
    Evidence,
    Finding,
    Listed,
    Setback,
    Span,
    during,
    mark_of,
    time_of,
)

__all__ = ["judge_undone", "without_undone"]

_SLOWEST_REQUEST = 10.0
"""A webhook's request that began before the setback may arrive so many seconds later."""


def judge_undone(evidence: Evidence) -> Iterator[Finding]:
    """The list has every undone event that was sent and no other, and those who got one were told."""
    yield from _wrongly_listed(evidence)
    yield from _not_listed(evidence)
    yield from _not_told(evidence)
    yield from _posted_too_late(evidence)
    has_undone = any(one.status == "UNDONE" for one in evidence.listed)
    if has_undone and not evidence.undone_alert:
        yield Finding("operator", "lost", "", "undone events are listed, but there is no alert")
    if evidence.undone_alert and not has_undone:
        yield Finding("operator", "invented", "", "there is an alert about undone events, but none is listed")


def without_undone(evidence: Evidence) -> Evidence:
    """The evidence of the history that has survived. What the consumer has committed stays as it is."""
    if not evidence.setbacks:
        return evidence
    void = _void_entries(evidence)

    def valid(entries: Iterable[Entry]) -> list[Entry]:
        return [one for one in entries if (one.id, one.event_id) not in void]

    return dataclasses.replace(
        evidence,
        entries=valid(evidence.entries),
        earlier=[valid(view) for view in evidence.earlier],
        heard=None if evidence.heard is None else _surviving_hearings(evidence, evidence.heard, void),
        posted=None if evidence.posted is None else _surviving_posts(evidence, evidence.posted),
        states={
            process: {channel: _surviving_state(evidence, channel, applied) for channel, applied in states.items()}
            for process, states in evidence.states.items()
        },
        clients=[_surviving_client(evidence, client) for client in evidence.clients],
        unordered=_unordered(evidence),
    )


def _wrongly_listed(evidence: Evidence) -> Iterator[Finding]:
    for listed in evidence.listed:
        what = f"{listed.channel}#{listed.sequence} ({listed.entry_id}) is listed as {listed.status}"
        if listed.status == "REPLACED":
            if not any(one.has_lost_events_of(listed.channel) for one in evidence.setbacks):
                yield Finding("undone", "invented", listed.event_id, f"{what}, but its channel has lost nothing")
            continue
        lost = [one.lost[listed.event_id] for one in _setbacks_that_lost(evidence, listed.event_id, listed.sequence)]
        if not lost:
            yield Finding("undone", "invented", listed.event_id, f"{what}, but the database has not lost it")
        elif (listed.channel, listed.payload) != (lost[0].channel, lost[0].payload):
            yield Finding("undone", "invented", listed.event_id, f"{what}, with other data than it had")

    counts = collections.Counter((one.event_id, one.sequence) for one in evidence.listed if one.status == "UNDONE")
    for (event_id, sequence), count in counts.items():
        if count > max(1, len(_setbacks_that_lost(evidence, event_id, sequence))):
            yield Finding("undone", "duplicated", event_id, f"#{sequence} is listed {count} times")


def _not_listed(evidence: Evidence) -> Iterator[Finding]:
    """We know that an event was sent if anybody saw its entry, or if its lost row said so."""
    done: set[tuple[str, int | None]]
    done = {(one.event_id, one.sequence) for one in evidence.listed if one.status == "UNDONE"}
    still_there = {(one.id, one.event_id) for one in evidence.entries}
    marked = [
        Entry("", row.entry_id, event_id, row.channel, row.sequence)
        for setback in evidence.setbacks
        for event_id, row in setback.lost.items()
        if row.entry_id
    ]
    for entry in (*_all_entries(evidence), *marked):
        if (entry.event_id, entry.sequence) in done or not _is_undone(evidence, entry):
            continue
        setback = _setbacks_that_lost(evidence, entry.event_id, entry.sequence)[-1]
        if (entry.id, entry.event_id) in still_there or not evidence.may_be_gone(entry.channel, entry.id, setback):
            done.add((entry.event_id, entry.sequence))
            about = f"{entry.channel}#{entry.sequence} was sent as {entry.id} and undone, but is not listed"
            yield Finding("undone", "lost", entry.event_id, about)


def _not_told(evidence: Evidence) -> Iterator[Finding]:
    last_told = max(evidence.told, default=0.0)
    for entry in evidence.heard_entries:
        if _is_undone(evidence, entry) and last_told < max(time_of(entry.id), _lost_at(evidence, entry)):
            about = f"the listener got the undone {entry.channel}#{entry.sequence}, and on_loss was not called"
            yield Finding("subscription", "invented", entry.event_id, about)


def _posted_too_late(evidence: Evidence) -> Iterator[Finding]:
    for setback in evidence.setbacks:
        for event_id in setback.lost.keys() - evidence.rows.keys():
            is_lost_again = any(event_id in other.lost for other in evidence.setbacks if other.began > setback.began)
            if not is_lost_again and evidence.last_posted.get(event_id, 0.0) > setback.over + _SLOWEST_REQUEST:
                about = f"the backend got the undone {setback.lost[event_id]} after the setback"
                yield Finding("webhook", "invented", event_id, about)


def _all_entries(evidence: Evidence) -> Iterator[Entry]:
    return itertools.chain(evidence.entries, evidence.heard_entries, *evidence.earlier)


def _setbacks_that_lost(evidence: Evidence, event_id: str, sequence: int | None) -> list[Setback]:
    return [one for one in evidence.setbacks if event_id in one.lost and one.lost[event_id].sequence == sequence]


def _lost_at(evidence: Evidence, entry: Entry) -> float:
    return _setbacks_that_lost(evidence, entry.event_id, entry.sequence)[0].began


def _is_undone(evidence: Evidence, entry: Entry) -> bool:
    """A scheduled event is recorded again if the database has lost that. With the same sequence it is not undone."""
    row = evidence.rows.get(entry.event_id)
    has_row = row is not None and row.sequence == entry.sequence
    return not has_row and bool(_setbacks_that_lost(evidence, entry.event_id, entry.sequence))


def _ever_listed(evidence: Evidence) -> list[Listed]:
    """A later setback may have taken a part of the list."""
    return [*evidence.listed, *(listed for setback in evidence.setbacks for listed in setback.listed)]


def _void_entries(evidence: Evidence) -> set[tuple[str, str]]:
    """(entry id, event id) of the undone entries, and of those that were sent again because they followed one."""
    undone = {(one.id, one.event_id) for one in _all_entries(evidence) if _is_undone(evidence, one)}
    return undone | {(one.entry_id, one.event_id) for one in _ever_listed(evidence)}


def _unordered(evidence: Evidence) -> dict[str, set[str]]:
    """The two limits of order in docs/failovers.md.

    Subscriptions and projections take a new event that has slipped in behind an undone one where they find it. The
    others get it again in its place, unless Redis no longer had the undone one. And an event that Redis had trimmed
    when the relay noticed the setback may come again behind newer ones. For a consumer, that includes a direct event
    that returns with an older copy of Redis.
    """
    slipped: set[str] = set()
    for_everybody: set[str] = set()
    for setback in evidence.setbacks:
        for entry, undone in _behind_undone(evidence, setback):
            slipped.add(entry.event_id)
            if evidence.may_be_gone(undone.channel, undone.id, setback):
                for_everybody.add(entry.event_id)
        for_everybody.update(_trimmed_and_sent_again(evidence, setback))
    returned = {each.event_id for each in evidence.sent.values() if evidence.cannot_be_handled_again(each)}
    return {
        "subscription": slipped,
        "projection": slipped | for_everybody,
        "outbox": for_everybody,
        "consumer": for_everybody | returned,
        "webhook": for_everybody,
    }


def _behind_undone(evidence: Evidence, setback: Setback) -> Iterator[tuple[Entry, Entry]]:
    """Each new event that was sent before the relay had judged the setback, with the last undone one before it."""
    last_undone: dict[str, Entry] = {}
    for entry in evidence.heard_entries:
        if entry.event_id in setback.lost and _is_undone(evidence, entry):
            last_undone[entry.channel] = entry
            continue
        undone = last_undone.get(entry.channel)
        if undone is None or entry.event_id not in evidence.rows:
            continue
        continues_its_numbers = (entry.sequence or 0) > (undone.sequence or 0)
        if continues_its_numbers and time_of(entry.id) < evidence.settled_at(setback):
            yield entry, undone


def _trimmed_and_sent_again(evidence: Evidence, setback: Setback) -> Iterator[str]:
    for event_id, row in evidence.rows.items():
        if not row.first_entry_id:
            continue
        first_sent = time_of(row.first_entry_id)
        retention = evidence.retention.get(row.channel.partition(":")[0], math.inf)
        if first_sent + retention < max(evidence.settled_at(setback), evidence.last_noticed):
            yield event_id


def _surviving_hearings(
    evidence: Evidence, heard: Sequence[tuple[str, str]], void: Collection[tuple[str, str]]
) -> list[tuple[str, str]]:
    """A listener that has got a replaced entry need not get its replacement.

    It may get an event again that was lost and then recorded again, even with the same sequence.
    """
    undone = {(one.id, one.event_id) for one in evidence.heard_entries if _is_undone(evidence, one)}
    with_valid_entry = {event_id for entry_id, event_id in heard if (entry_id, event_id) not in void}

    last_entry = {event_id: entry_id for entry_id, event_id in heard}

    def counts(entry_id: str, event_id: str) -> bool:
        is_of_lost_row = any(event_id in one.lost and time_of(entry_id) < one.over for one in evidence.setbacks)
        if is_of_lost_row and entry_id != last_entry[event_id]:
            return False
        if (entry_id, event_id) not in void:
            return True
        return (entry_id, event_id) not in undone and event_id in evidence.rows and event_id not in with_valid_entry

    return [one for one in heard if counts(*one)]


def _surviving_posts(evidence: Evidence, posted: Sequence[str]) -> list[str]:
    """A request has only the event's id. If the event was recorded again, its last arrival counts."""
    lost = {event_id for setback in evidence.setbacks for event_id in setback.lost}
    last_place = {event_id: place for place, event_id in enumerate(posted)}
    return [
        event_id
        for place, event_id in enumerate(posted)
        if event_id not in lost or (event_id in evidence.rows and last_place[event_id] == place)
    ]


def _surviving_state(evidence: Evidence, channel: str, applied: Sequence[Applied]) -> list[Applied]:
    """A projection keeps what it has applied of undone and replaced entries. Each of them excuses one application."""
    spare = collections.Counter(
        Applied(row.sequence, mark_of(event_id))
        for setback in evidence.setbacks
        for event_id, row in setback.lost.items()
        if row.channel == channel
    )
    replaced = {one for one in _ever_listed(evidence) if one.channel == channel and one.status == "REPLACED"}
    spare.update(Applied(one.sequence, mark_of(one.event_id)) for one in replaced)
    wanted = {Applied(row.sequence, mark_of(id_)) for id_, row in evidence.rows.items() if row.channel == channel}
    to_come = collections.Counter(applied)
    kept = []
    for one in applied:
        to_come[one] -= 1
        is_the_surviving_one = one in wanted and not to_come[one]
        if spare[one] and not is_the_surviving_one:
            spare[one] -= 1
        else:
            kept.append(one)
    return kept


def _surviving_client(evidence: Evidence, client: Client) -> Client:
    """Until a client is told to load its room again, it may get anything of a channel that has lost events.

    So if it has loaded the room after a setback, its earlier spans count only up to the first commit that may be lost.
    The last span counts in full.
    """
    last_load = client.spans[-1].began if client.spans else -math.inf
    setbacks = [one for one in evidence.setbacks if one.has_lost_events_of(client.channel) and one.began <= last_load]
    spans = [_until_setback(evidence, setbacks, span, after) for span, after in itertools.pairwise(client.spans)]
    if not client.durable:
        spans = [_until_forgotten_sending(evidence, span) for span in spans]
    spans += client.spans[-1:]
    if client.durable:
        first_setback = min(one.began for one in evidence.setbacks)
        reloads = [span for span in spans if span.began >= first_setback]
        spans = [_until_position(span, reloads) for span in spans]
    return dataclasses.replace(client, spans=spans)


def _until_forgotten_sending(evidence: Evidence, span: Span) -> Span:
    """If the database has forgotten that an event was sent, and Redis loses its entry, it comes again as a new one."""

    def is_remembered(event: tuple[str, int]) -> bool:
        event_id, _ = event
        row = evidence.rows.get(event_id)
        if row is None or not row.entry_id:
            return True
        setbacks = [one for one in evidence.setbacks if event_id in one.unsent and span.began < one.over]
        return not any(during(evidence.lossy, one.since, time_of(row.entry_id)) for one in setbacks)

    return dataclasses.replace(span, events=list(itertools.takewhile(is_remembered, span.events)))


def _until_position(span: Span, reloads: Sequence[Span]) -> Span:
    """A client that has loaded a durable room at the position 11 gets 12 next, even if it had come further before."""
    later = [one for one in reloads if one.began > span.began]
    lowest = min((one.after for one in later if one.after is not None), default=math.inf)
    return dataclasses.replace(span, events=[(id_, offset) for id_, offset in span.events if offset <= lowest])


def _until_setback(evidence: Evidence, setbacks: Sequence[Setback], span: Span, following: Span) -> Span:
    periods = [(one.since, evidence.settled_at(one)) for one in setbacks]
    since = min((since for since, _ in during(periods, span.began, following.began)), default=math.inf)
    if since == math.inf:
        return span
    lost = {event_id for setback in setbacks for event_id in setback.lost}

    def is_before(event: tuple[str, int]) -> bool:
        event_id, _ = event
        row = evidence.rows.get(event_id)
        return event_id not in lost and (row is None or row.created < since)

    return dataclasses.replace(span, events=list(itertools.takewhile(is_before, span.events)))
