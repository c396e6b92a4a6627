"""Apply a consumer's ``concurrency`` to its first deliveries, retries and replays together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.consumers.scheduling.lanes import Lanes

_POLL_SECONDS = 0.1


class CallSlots:
    """Live events use ``take`` and ``release``. If both they and replays wait, they take turns. Not thread-safe."""

    def __init__(self, count: int, lanes: Lanes) -> None:
        self.count = count
        self.on_free: Callable[[], None] = lambda: None
        """Called when ``free`` may have grown."""
        self.is_wanted: Callable[[], bool] = lambda: lanes.ready_count > 0
        """Returns whether a live event waits for a slot."""
        self._unused = count
        self._waiting_replays = 0
        self._is_replays_turn = True
        self._changed = asyncio.Event()

    @property
    def free(self) -> int:
        """How many slots live events can take now."""
        if self._waiting_replays and self._is_replays_turn:
            return max(0, self._unused - 1)
        return self._unused

    def take(self) -> None:
        self._unused -= 1
        self._is_replays_turn = True

    def release(self) -> None:
        self._unused += 1
        self._notify()

    async def wait_until_free(self) -> None:
        while not self.free:
            self._changed.clear()
            await self._changed.wait()

    @asynccontextmanager
    async def for_replay(self, is_needed: Callable[[], bool]) -> AsyncIterator[bool]:
        """Hold a slot during the block. Yield False, without a slot, if ``is_needed()`` turns False first."""
        self._waiting_replays += 1
        try:
            while not (has_slot := self._admits_replay()) and is_needed():
                self._changed.clear()
                await wait_for_event(self._changed, _POLL_SECONDS)
            if has_slot:
                self._unused -= 1
                self._is_replays_turn = False
        finally:
            self._waiting_replays -= 1
            self._notify()
        try:
            yield has_slot
        finally:
            if has_slot:
                self.release()

    def _admits_replay(self) -> bool:
        may_take_last = self._is_replays_turn or not self.is_wanted()
        return self._unused > (0 if may_take_last else 1)

    def _notify(self) -> None:
        self._changed.set()
        self.on_free()
