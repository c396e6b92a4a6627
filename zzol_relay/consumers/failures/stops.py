"""Give back the attempts that a graceful stop or a handover has interrupted, so that a deploy costs an event nothing.

A handler that always hangs is interrupted by every stop, so each entry gets only three attempts back. Redis stores the
number of each interrupted delivery, which tells the next process whether a stop or a crash ended the last attempt.
"""

from __future__ import annotations

from collections.abc import Sequence

from zzol_relay.consumers.redis.group import Group, Received

_MAX_REFUNDS = 3


async def refund_interrupted(group: Group, running: Sequence[Received]) -> None:
    if not running:
        return
    earlier = dict(zip(running, await group.stops(running), strict=True))
    await group.refund([one for one, stops in earlier.items() if len(stops) < _MAX_REFUNDS])
    await group.set_stops({one: [*stops, one.deliveries] for one, stops in earlier.items()})


async def stops_if_interrupted(group: Group, received: Received) -> int:
    """Return the number of stops that interrupted the entry, or 0 unless one of them used up its previous attempt."""
    (stops,) = await group.stops([received])
    return len(stops) if len(stops) > _MAX_REFUNDS and stops[-1] == received.deliveries - 1 else 0


async def ended_by_stop(group: Group, entries: Sequence[Received]) -> set[str]:
    """Return the IDs of the entries whose last attempt was interrupted by a stop, and given back."""
    stops = await group.stops(entries)
    return {one.id for one, numbers in zip(entries, stops, strict=True) if numbers[-1:] == [one.deliveries]}
