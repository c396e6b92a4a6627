"""The rules that hold for everybody who gets events: a stream, a consumer, a subscription, a projection, a client."""

from __future__ import annotations

import bisect
import collections
import math
from collections.abc import Iterable, Iterator, Sequence

from loadtest.chaos.facts import Direct, Evidence, Finding, Period, during, time_of
from zzol_relay.core.entries.entry_ids import entry_order

__all__ = ["direct_in_order", "missed_direct", "once_in_order"]


def once_in_order(evidence: Evidence, path: str, who: str, got: Iterable[str]) -> Iterator[Finding]:
    """Nothing is invented, nothing comes twice, and recorded events come in the order of their sequences."""
    seen: set[str] = set()
    last: dict[str, int] = {}
    for event_id in got:
        direct, row = evidence.sent.get(event_id), evidence.rows.get(event_id)
        what = f"{who} got {row or (direct.channel if direct else 'it')}"
        if event_id in seen:
            # Redis forgets an event's id together with its entry.
            if not (direct and direct.repeated and during(evidence.lossy, direct.sent, direct.answered)):
                yield Finding(path, "duplicated", event_id, f"{what} again")
            continue
        seen.add(event_id)
        if direct is not None:
            if direct.outcome == "refused":
                yield Finding(path, "invented", event_id, f"{what}, which was refused")
        elif event_id not in evidence.committed:
            yield Finding(path, "invented", event_id, f"{what}, which was never committed, or was cancelled")
        elif row is not None and event_id not in evidence.unordered.get(path, ()):
            if row.sequence < last.get(row.channel, 0):
                yield Finding(path, "out_of_order", event_id, f"{what} after #{last[row.channel]}")
            last[row.channel] = max(row.sequence, last.get(row.channel, 0))


def direct_in_order(evidence: Evidence, path: str, who: str, got: Iterable[tuple[str, str]]) -> Iterator[Finding]:
    """Direct events keep their place among the entries of their channel, unless Redis went back in time in between.

    ``got`` are (entry id, event id).
    """
    seen: set[str] = set()
    last: dict[str, tuple[str, str]] = {}
    unordered = evidence.unordered.get(path, ())
    for entry_id, event_id in got:
        event = evidence.sent.get(event_id) or evidence.rows.get(event_id)
        if event is None or event_id in seen or (event_id in evidence.sent and event_id in unordered):
            continue
        seen.add(event_id)
        before, other = last.get(event.channel, ("0-0", ""))
        if entry_order(entry_id) >= entry_order(before):
            last[event.channel] = entry_id, event_id
        elif {event_id, other} & evidence.sent.keys() and not during(
            evidence.lossy, time_of(entry_id), time_of(before)
        ):
            yield Finding(path, "out_of_order", event_id, f"{who} got {entry_id} of {event.channel} after {before}")


def missed_direct(evidence: Evidence, got: Sequence[tuple[str, str]]) -> Iterator[tuple[Direct, list[Period]]]:
    """Each acknowledged direct event that is not in ``got``, with the losses in Redis that can explain it.

    Redis loses the end of a stream. So a loss explains nothing if a later entry of the channel came before it.
    """
    times = collections.defaultdict(list)
    for entry_id, event_id in got:
        if event := evidence.sent.get(event_id) or evidence.rows.get(event_id):
            times[event.channel].append(time_of(entry_id))
    for each in times.values():
        each.sort()
    have = {event_id for _, event_id in got}
    for direct in evidence.sent.values():
        if direct.outcome == "acknowledged" and direct.event_id not in have:
            later, at = times[direct.channel], time_of(direct.entry_id)
            place = bisect.bisect_right(later, at)
            yield direct, during(evidence.lossy, at, later[place] if place < len(later) else math.inf)
