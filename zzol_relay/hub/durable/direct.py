"""Find the direct events that belong between a joining client's state and its live events.

A durable room doesn't buffer direct events, so it collects them for each client that is joining. If the client's state
is older than that collection, the rest is read from Redis. A join never fails for lack of direct events, because a
durable stream must work without Redis.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from zzol_relay.base.errors import BrokerError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.hub.rooms.publication import Publication, latest_only
from zzol_relay.hub.rooms.shard import HubShard

_log = get_logger("zzol_relay.hub")

MAX_LAG_SECONDS = 10.0
"""If a new entry seems to predate a join by more than this, assume that the Redis clock was set back."""
_READ_TIMEOUT_SECONDS = 2.0


class DirectEvent(NamedTuple):
    """A direct event that came after the recorded event ``head``. ``number`` is its own sequence number, or 0."""

    entry_id: str
    head: int
    number: int
    publication: Publication


@dataclasses.dataclass(slots=True)
class Arrivals:
    """Collects a room's direct events after the entry ID ``start``, which is '' if the shard wasn't being read."""

    start: str
    events: list[DirectEvent] = dataclasses.field(default_factory=list)

    def reached(self, position: str) -> str:
        """Return the entry ID of a state that is requested now, given the hub's read ``position`` in the shard.

        That is normally ``position``. But the position goes back while the hub rereads the shard, and a state still
        includes the direct events that the room has already delivered.
        """
        return max("0-0", position, self.start, *[each.entry_id for each in self.events], key=entry_order)

    async def extend_back(self, shard: HubShard, key: str, entry_id: str) -> bool:
        """Add the direct events between ``entry_id`` and ``start``, as far as Redis can supply them.

        Return True if Redis was searched, and had none.
        """
        if not self.start or entry_order(entry_id) >= entry_order(self.start):
            return False
        try:
            async with asyncio.timeout(_READ_TIMEOUT_SECONDS):
                past = await shard.history(key, entry_id, self.start, partial=True)
        except (BrokerError, TimeoutError):
            _log.warning(
                "Redis is unavailable or slow, so a client may miss direct events that follow its snapshot",
                extra={"stream": shard.stream},
            )
            return False
        earlier = []
        head = 0
        for each in past.items:
            if each.sequence and not each.numbered_direct:
                head = max(head, each.sequence)
            else:
                # A direct event has offset 0, which leaves the client's position unchanged.
                publication = replace(each, id="0-0", sequence=None, former="", repeat=False)
                earlier.append(DirectEvent(each.id, head, each.sequence or 0, publication))
        # The room holds back some entries to verify them, so it may have collected a few from before the start.
        later = [each for each in self.events if not is_included(each.entry_id, self.start)]
        self.events = earlier + later
        return not earlier

    def after(self, entry_id: str, number: int) -> list[DirectEvent]:
        """Return the events missing from a state that includes ``entry_id`` and the numbers up to ``number``."""
        events = [each for each in self.events if not is_included(each.entry_id, entry_id)]
        return [each for each in events if not 0 < each.number <= number]


def is_included(entry_id: str, state_id: str) -> bool:
    """Return whether a state that is current as of ``state_id`` includes an entry that has just arrived."""
    entry = entry_order(entry_id)
    state = entry_order(state_id)
    return entry <= state and state[0] - entry[0] < 1000 * MAX_LAG_SECONDS


def newest_that_fit(events: Sequence[DirectEvent], max_size: int, stream: str) -> Sequence[DirectEvent]:
    """Drop superseded events (see ``latest``), and then the oldest ones until the rest fit in ``max_size`` bytes."""
    current = {id(each) for each in latest_only([event.publication for event in events])}
    events = [each for each in events if id(each.publication) in current]
    size = 0
    for count, event in enumerate(reversed(events)):
        size += event.publication.size
        if size > max_size and (count or max_size <= 0):
            _log.warning(
                "too many direct events follow a client's initial state, so the client misses the oldest ones",
                extra={"stream": stream},
            )
            return events[len(events) - count :]
    return events


def interleave(recorded: Sequence[Publication], direct: Sequence[DirectEvent]) -> list[Publication]:
    """Merge recorded and direct events into the order in which they were published."""
    placed = [(each.sequence or 0, each) for each in recorded]
    placed += [(each.head, each.publication) for each in direct]
    # The sort is stable, so direct events stay in order, behind the recorded event that they followed.
    placed.sort(key=lambda pair: pair[0])
    return [publication for _, publication in placed]
