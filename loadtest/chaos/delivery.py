"""Delivery rules shared by the checks of streams, consumers, webhooks, subscriptions, projections and clients.

``path`` names the kind of reader, and a *side* is one of two Redis servers that are in use at the same time. See
``__init__.py`` for the other terms.
"""

from __future__ import annotations

import bisect
import collections
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from loadtest.chaos.accounts import Case, Remark
from loadtest.chaos.facts import Direct, Evidence, Finding, Period, during, time_of
from loadtest.chaos.history import History
from loadtest.harness.excuses import Excuse
from zzol_relay.base.events.entry_ids import entry_order

__all__ = [
    "Arrival",
    "Order",
    "OwedDirect",
    "arrivals",
    "direct_in_order",
    "excuse_for_losses",
    "once_in_order",
    "owed_direct",
    "repeat_of",
]


class Arrival(NamedTuple):
    """A delivery of an event, from an entry whose ID is between ``earliest`` and ``latest``.

    Most readers know the exact entry ID, in which case the two bounds are equal.
    """

    event_id: str
    earliest: str
    latest: str


class OwedDirect(NamedTuple):
    """An acknowledged direct event, whether the reader received it, and the losses that could excuse its absence."""

    direct: Direct
    is_got: bool
    losses: Sequence[Period]


class Lateness(NamedTuple):
    """The result of an order check. ``ahead`` is a higher sequence number that arrived earlier, or 0 if none did."""

    ahead: int = 0
    excuse: Excuse | None = None


class Order:
    """Checks that one reader receives each channel's recorded events in sequence order."""

    def __init__(self, history: History, path: str) -> None:
        self._history = history
        self._path = path
        self._got: dict[str, list[tuple[int, str, str]]] = collections.defaultdict(list)
        """A sorted list of (sequence number, event ID, entry ID) for each channel."""

    def add(self, event_id: str, entry_id: str = "") -> Lateness:
        """Record the arrival of a surviving event, and report whether it is late.

        A late arrival is excused only if there is an excuse for every event that overtook it.
        """
        row = self._history.evidence.rows[event_id]
        got = self._got[row.channel]
        position = bisect.bisect_left(got, (row.sequence + 1,))
        got.insert(position, (row.sequence, event_id, entry_id))
        lateness = Lateness()
        for sequence, ahead, ahead_entry_id in got[position + 1 :]:
            lateness = Lateness(sequence, self._excuse(ahead, ahead_entry_id, event_id, entry_id))
            if lateness.excuse is None:
                break
        return lateness

    def _excuse(self, ahead: str, ahead_entry_id: str, late: str, late_entry_id: str) -> Excuse | None:
        """Return the excuse for ``ahead`` overtaking ``late``, or None.

        docs/concepts/rare-limits.md allows two exceptions to ordering. Both require that the stream itself held the two
        events in this order.
        """
        if self._has_slipped_in(ahead, late):
            return Excuse.SLIPPED_IN
        # The webhook never depends on a trimmed event being resent: streams keep each entry until the webhook has
        # posted it, and only the first arrival counts.
        may_need_it_again = self._path in ("outbox", "consumer", "projection")
        if not may_need_it_again or not self._history.was_trimmed_and_sent_again(late):
            return None
        for late_entry in [late_entry_id] if late_entry_id else self._entries_of(late):
            if not self._history.is_repeat_of_trimmed(late, late_entry):
                continue
            for ahead_entry in [ahead_entry_id] if ahead_entry_id else self._entries_of(ahead):
                if self._was_there_before(ahead, ahead_entry, late_entry):
                    return Excuse.SENT_AGAIN
        return None

    def _has_slipped_in(self, ahead: str, late: str) -> bool:
        slip = self._history.slip_ahead_of(self._history.surviving(ahead), self._history.surviving(late))
        takes_the_first_entry = self._path in ("subscription", "projection")
        return slip is not None and (takes_the_first_entry or slip.stays)

    def _was_there_before(self, event_id: str, entry_id: str, later_entry_id: str) -> bool:
        """Return whether this entry may still have been in the stream when the later entry was added."""
        evidence = self._history.evidence
        sent = time_of(entry_id)
        until = time_of(later_entry_id)
        is_lost_between = any(sent < began for began, _ in evidence.losses_of(entry_id, until))
        is_seen_later = any(at >= until for at in evidence.sightings.get((entry_id, event_id), ()))
        return entry_order(entry_id) < entry_order(later_entry_id) and (is_seen_later or not is_lost_between)

    def _entries_of(self, event_id: str) -> Sequence[str]:
        return self._history.entries_of(event_id, self._history.evidence.rows[event_id].sequence)


def once_in_order(history: History, path: str, who: str, got: Iterable[tuple[str, str]]) -> Iterator[Remark]:
    """Check that no event is invented or duplicated, and that recorded events arrive in sequence order.

    ``got`` contains (entry ID, event ID) pairs. The entry ID is empty if the reader doesn't know it.
    """
    evidence = history.evidence
    copies: dict[str, list[str]] = collections.defaultdict(list)
    order = Order(history, path)
    for entry_id, event_id in got:
        direct = evidence.sent.get(event_id)
        row = evidence.rows.get(event_id)
        copies[event_id].append(entry_id)
        if len(copies[event_id]) > 1:
            yield repeat_of(evidence, path, who, event_id, copies[event_id])
            continue
        if direct is not None:
            if direct.outcome == "refused":
                yield Finding(path, "invented", event_id, f"{who} got {direct.channel}, which was refused")
        elif event_id not in evidence.committed:
            about = f"{who} got {row or 'it'}, which was never committed, or was cancelled"
            yield Finding(path, "invented", event_id, about)
        elif row is not None:
            ahead, excuse = order.add(event_id, entry_id)
            if excuse:
                yield Case(path, who, event_id, excuse)
            elif ahead:
                yield Finding(path, "out_of_order", event_id, f"{who} got {row} after #{ahead}")


def repeat_of(evidence: Evidence, path: str, who: str, event_id: str, copies: Sequence[str]) -> Remark:
    """Classify a repeated delivery as a violation or as excused.

    ``copies`` has the entry ID of each delivery so far, or an empty string where the ID is unknown.
    """
    direct = evidence.sent.get(event_id)
    has_inbox = path == "consumer"
    if direct and not has_inbox and _may_be_added_again(evidence, direct, copies):
        return Case(path, who, event_id, Excuse.REPEATED_BY_SENDER)
    what = direct.channel if direct else evidence.rows.get(event_id, "it")
    return Finding(path, "duplicated", event_id, f"{who} got {what} again")


def _may_be_added_again(evidence: Evidence, direct: Direct, copies: Sequence[str]) -> bool:
    """Return whether the sender's retry explains the duplicate.

    When Redis loses a direct event's entry, it also loses the ID used for deduplication, so each loss allows one more
    entry.
    """
    losses = during(evidence.lossy, direct.sent, direct.answered)
    # These faults can lose data twice, by restoring a backup twice or by switching to another Redis and back.
    twice = [one for one in losses if one in evidence.copies or one in evidence.split]
    *earlier, newest = copies
    is_same_entry = bool(newest) and newest in earlier
    return direct.repeated and not is_same_entry and len(earlier) <= len(losses) + len(twice)


def excuse_for_losses(evidence: Evidence, losses: Iterable[Period]) -> Excuse:
    """Return the excuse for a direct event that is missing after these losses.

    Deploys erase nothing, so if they are the only losses, the event must be on the other Redis.
    """
    is_erased = any(one not in evidence.deploys for one in losses)
    return Excuse.LOST_BY_REDIS if is_erased else Excuse.OTHER_REDIS


def arrivals(got: Iterable[tuple[str, str]]) -> list[Arrival]:
    """Convert (entry ID, event ID) pairs to arrivals, for a reader that knows its entry IDs."""
    return [Arrival(event_id, entry_id, entry_id) for entry_id, event_id in got]


def direct_in_order(evidence: Evidence, path: str, who: str, got: Iterable[Arrival]) -> Iterator[Remark]:
    """Check that direct events keep their position among the entries of their channel."""
    seen: dict[str, Arrival] = {}
    furthest: dict[str, Arrival] = {}
    for one in got:
        event = evidence.sent.get(one.event_id) or evidence.rows.get(one.event_id)
        if event is None or one.event_id in seen:
            continue
        seen[one.event_id] = one
        ahead = furthest.setdefault(event.channel, one)
        if entry_order(one.earliest) >= entry_order(ahead.earliest):
            furthest[event.channel] = one
        is_late = entry_order(one.latest) < entry_order(ahead.earliest)
        if not is_late or not (one.event_id in evidence.sent or ahead.event_id in evidence.sent):
            continue
        if excuse := _excuse_for_position(evidence, path, ahead, one):
            yield Case(path, who, one.event_id, excuse)
        elif _was_overtaken_on_another_redis(evidence, path, ahead, one, list(seen.values())):
            yield Case(path, who, one.event_id, Excuse.OTHER_REDIS)
        else:
            about = f"{who} got {one.latest} of {event.channel} after {ahead.earliest}"
            yield Finding(path, "out_of_order", one.event_id, about)


def _excuse_for_position(evidence: Evidence, path: str, ahead: Arrival, late: Arrival) -> Excuse | None:
    """Return the excuse for an arrival that is out of entry ID order, or None.

    Entry IDs define an order only between entries that were in the same stream at the same time.
    """
    if path == "consumer" and _is_back_after_lost_handling(evidence, late.event_id, time_of(ahead.earliest)):
        return Excuse.OLDER_COPY
    if _may_have_come_from_another_redis(evidence, ahead, late):
        return Excuse.OTHER_REDIS
    if _may_have_been_resent_before_a_restore(evidence, ahead, late):
        return Excuse.OLDER_COPY
    late_seen = evidence.sightings.get((late.latest, late.event_id), ())
    ahead_seen = evidence.sightings.get((ahead.earliest, ahead.event_id), ())
    if not set(late_seen).isdisjoint(ahead_seen):
        return None
    late_sent = time_of(late.latest)
    ahead_sent = time_of(ahead.earliest)
    late_side = evidence.redis_of.get((late.latest, late.event_id))
    ahead_side = evidence.redis_of.get((ahead.earliest, ahead.event_id))
    is_same_redis = late_side is not None and late_side == ahead_side
    # A subscription reads the old Redis before the new one. A consumer group reads both at once, and may lag far behind
    # on the old one.
    since = late_sent if path == "subscription" and ahead_side is not None else ahead_sent
    if not is_same_redis and any(began <= since and ahead_sent <= over for began, over in evidence.split):
        return Excuse.OTHER_REDIS
    return Excuse.OLDER_COPY if _is_back_with_a_copy(evidence, late.latest, ahead_sent) else None


def _was_overtaken_on_another_redis(
    evidence: Evidence, path: str, ahead: Arrival, late: Arrival, got: Sequence[Arrival]
) -> bool:
    """Return whether a deploy took the reader to a Redis without ``late``, where it fetched ``ahead`` from the outbox.

    A fetched event keeps its entry ID, so it looks as if it came from the Redis of the direct event ``late``. ``got``
    has the arrivals up to ``late``. Its direct events show which Redis the reader was on, since they can't be fetched.
    For a consumer or task, the overtaking call's time and process are better proof, and take precedence.
    """
    direct = evidence.sent.get(late.event_id)
    late_side = evidence.redis_of.get((late.latest, late.event_id))
    if path not in ("consumer", "webhook") or ahead.event_id not in evidence.rows or not direct or not late_side:
        return False
    callers_sides: set[str] = set()
    if evidence.decisive_calls is not None:
        call = evidence.decisive_calls.get(ahead.event_id)
        if call is None:
            return False
        deploys = during(evidence.deploys, call.at, call.at)
        callers_sides = _sides_of_process(evidence, call.process, deploys)
    else:
        posted = evidence.first_posted[ahead.event_id]
        deploys = during(evidence.deploys, posted, posted)
    overtaken = got.index(ahead)
    was_elsewhere = False
    for index, one in enumerate(got):
        other = evidence.sent.get(one.event_id)
        side = evidence.redis_of.get((one.latest, one.event_id))
        if other is None or side is None:
            continue
        if side != late_side:
            was_elsewhere |= index > overtaken and bool(during(deploys, other.sent, other.sent))
        elif other.channel == direct.channel and entry_order(one.latest) > entry_order(late.latest):
            return False
    return late_side not in callers_sides if callers_sides else was_elsewhere


def _sides_of_process(evidence: Evidence, process: str, periods: Sequence[Period]) -> set[str]:
    """Return the sides whose direct events the process called a task for in these periods.

    A process reads only one Redis. An event that its sender added to both sides doesn't show which.
    """
    found: set[str] = set()
    for calls in evidence.calls.values():
        for call in calls:
            if call.process == process and call.event_id in evidence.sent and during(periods, call.at, call.at):
                sides = set(evidence.sides.get(call.event_id, {}).values())
                if len(sides) == 1:
                    found |= sides
    return found


def _is_back_after_lost_handling(evidence: Evidence, event_id: str, overtaken: float) -> bool:
    """Return whether a direct event may have been gone when the consumer had to handle it again, but reappeared later.

    Restoring a backup or promoting a lagging replica can bring back even entries that had been trimmed.
    """
    direct = evidence.sent.get(event_id)
    if direct is None or not evidence.cannot_be_handled_again(direct):
        return False
    unhandled_from = min(one.began for one in evidence.setbacks if event_id in one.unhandled)
    for fault in during(evidence.lossy, max(unhandled_from, overtaken), math.inf):
        _, saved = evidence.copies.get(fault, fault)
        if fault not in evidence.deploys and time_of(direct.entry_id) <= saved:
            return True
    return False


def _is_back_with_a_copy(evidence: Evidence, entry_id: str, overtaken: float) -> bool:
    """Return whether restoring a Redis backup may have brought this entry back after it was overtaken.

    The order must be: the entry is backed up, Redis loses it, another entry is added at time ``overtaken``, and the
    backup is restored.
    """
    losses = evidence.losses_of(entry_id, overtaken)
    for (_, restored), (saving, saved) in evidence.copies.items():
        has_entry = time_of(entry_id) <= saved and any(saving <= over for _, over in losses)
        if has_entry and overtaken <= restored:
            return True
    return False


def _may_have_been_resent_before_a_restore(evidence: Evidence, ahead: Arrival, late: Arrival) -> bool:
    """Return whether ``ahead`` may have been sent again while Redis lacked the direct event ``late``."""
    if ahead.latest == ahead.earliest or late.event_id not in evidence.sent:
        return False
    late_seen = evidence.sightings.get((late.latest, late.event_id), ())
    resent_seen = evidence.sightings.get((ahead.latest, ahead.event_id), ())
    were_apart = set(late_seen).isdisjoint(resent_seen)
    return were_apart and _is_back_with_a_copy(evidence, late.latest, time_of(ahead.latest))


def _may_have_come_from_another_redis(evidence: Evidence, ahead: Arrival, late: Arrival) -> bool:
    """Return whether ``ahead`` may have come from a second entry, on a Redis that lacks the direct event ``late``."""
    if ahead.latest == ahead.earliest or late.event_id not in evidence.sent:
        return False
    late_side = evidence.redis_of.get((late.latest, late.event_id))
    ahead_side = evidence.redis_of.get((ahead.latest, ahead.event_id))
    return late_side is not None and ahead_side is not None and late_side != ahead_side


def owed_direct(evidence: Evidence, got: Sequence[Arrival], passed: Collection[str] = ()) -> Iterator[OwedDirect]:
    """Yield each acknowledged direct event, with the losses that could excuse its absence from ``got``.

    Redis loses the tail of a stream, so a loss is no excuse if the reader received a later entry of the channel that
    also predates the loss. Nor does it excuse events that the reader is known to have read past (``passed``), or that
    were still in Redis afterward.
    """
    times = _times_by_channel(evidence, got)
    have = {one.event_id for one in got}
    for direct in evidence.sent.values():
        if direct.outcome != "acknowledged":
            continue
        later_losses = evidence.losses_of(direct.entry_id, math.inf)
        outlived = [one for one in later_losses if evidence.has_outlived(direct.entry_id, direct.event_id, one)]
        # Until a deploy is rolled back, later entries may come from the other Redis.
        rolled_back = [over for began, over in outlived if (began, over) in evidence.deploys]
        since = max([time_of(direct.entry_id), *rolled_back])
        of_channel = times.get(direct.channel, ())
        first_later = bisect.bisect_right(of_channel, (since, math.inf))
        until = of_channel[first_later][1] if first_later < len(of_channel) else math.inf
        losses = [] if direct.event_id in passed else evidence.losses_of(direct.entry_id, until)
        losses = [one for one in losses if one not in outlived]
        yield OwedDirect(direct, direct.event_id in have, losses)


def _times_by_channel(evidence: Evidence, got: Iterable[Arrival]) -> Mapping[str, Sequence[tuple[float, float]]]:
    """Return a sorted list of time pairs for each channel, with one pair per arrival.

    The first time is the earliest at which the entry can have been added. The second is the time by which this entry or
    a later one had certainly been added.
    """
    times = collections.defaultdict(list)
    for event_id, earliest, latest in got:
        if event := evidence.sent.get(event_id) or evidence.rows.get(event_id):
            times[event.channel].append((time_of(earliest), time_of(latest)))
    for of_channel in times.values():
        of_channel.sort()
        soonest = math.inf
        for index in reversed(range(len(of_channel))):
            earliest_time, latest_time = of_channel[index]
            soonest = min(soonest, latest_time)
            of_channel[index] = earliest_time, soonest
    return times
