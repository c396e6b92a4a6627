"""Lets a replay and the live requests of its lane take turns within one process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.lanes import Lanes

_TURN_TIMEOUT_SECONDS = 1.0
"""How long a replay waits for a worker to take the live events that go before it."""


class BusyLanes:
    """One instance per webhook. Not thread-safe. No live request may begin in the ``reserved`` lane."""

    def __init__(self, lanes: Lanes) -> None:
        self.reserved: str | None = None
        self._lanes = lanes
        self._live: set[str] = set()
        self._held: dict[str, Received] = {}
        """The first entry of each lane that has met a replay, and has had no turn since."""
        self._changed = asyncio.Event()

    def hold(self, batch: LaneBatch) -> LaneResult:
        """Give back a batch of the reserved lane. It goes before that lane's next replay."""
        self._held[batch.lane] = batch.entries[0]
        return LaneResult(batch, FailureKind.HELD, alone=batch.alone, limit=batch.limit)

    @contextmanager
    def live(self, lanes: Collection[str]) -> Iterator[None]:
        self._live.update(lanes)
        for lane in lanes:
            self._held.pop(lane, None)
        self._changed.set()
        try:
            yield
        finally:
            self._live.difference_update(lanes)
            self._changed.set()

    async def wait_for_turn(self, lane: str) -> bool:
        """Let the lane's held batch begin. False if it has found no free worker in time."""
        # Another process may have taken over their shard.
        self._held = {name: one for name, one in self._held.items() if self._lanes.buffer.holds(one.key, one.id)}
        with suppress(TimeoutError):
            async with asyncio.timeout(_TURN_TIMEOUT_SECONDS):
                while lane in self._held:
                    await self._wait_for_change()
        return lane not in self._held

    @asynccontextmanager
    async def reserve(self, lane: str) -> AsyncIterator[None]:
        """Wait for the lane's live request, which has a timeout."""
        self.reserved = lane
        try:
            while lane in self._live:
                await self._wait_for_change()
            yield
        finally:
            self.reserved = None
            if lane in self._held:
                self._lanes.retry_now({lane})

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
