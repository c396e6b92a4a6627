"""Collect lanes that contain only ignored events, so that one transaction can advance all their checkpoints.

Because that transaction runs no handler, it locks none of the application's rows and can't deadlock with the
application.
"""

from __future__ import annotations

import asyncio

from zzol_relay.consumers.scheduling.lane_state import Lane

DEFER_SECONDS = 0.8
"""Chosen so that an ignored event is acknowledged within a second, including the time its transaction takes."""
_MAX_LANES = 64


class DeferredLanes:
    """The deferred lanes, which become due on ``make_due`` or when they fill a batch. Not thread-safe."""

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self._sizes: dict[str, int] = {}
        self._entries = 0
        self._is_flushed = False
        self._has_lanes = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        return not self._sizes

    @property
    def is_due(self) -> bool:
        is_full = self._entries >= self._max_entries or len(self._sizes) >= _MAX_LANES
        return is_full or self._is_flushed

    async def wait(self) -> None:
        """Wait until a lane is deferred, and then allow time for more to accumulate.

        This uses the event loop's clock because tests freeze ``time.monotonic``.
        """
        await self._has_lanes.wait()
        await asyncio.sleep(DEFER_SECONDS)

    def add(self, lane: Lane) -> None:
        """Add a lane, or update its size."""
        self._entries += len(lane.items) - self._sizes.get(lane.name, 0)
        self._sizes[lane.name] = len(lane.items)
        self._has_lanes.set()

    def discard(self, name: str) -> None:
        self._entries -= self._sizes.pop(name, 0)
        if not self._sizes:
            self._is_flushed = False
            self._has_lanes.clear()

    def make_due(self) -> None:
        self._is_flushed = bool(self._sizes)

    def take(self) -> list[str]:
        """Remove and return one batch of lane names, oldest first. Any remaining lanes become due immediately."""
        names: list[str] = []
        entries = 0
        for name, size in self._sizes.items():
            if len(names) == _MAX_LANES or entries >= self._max_entries:
                break
            names.append(name)
            entries += size
        for name in names:
            self.discard(name)
        self.make_due()
        return names
