"""Sample the deployment's state while anyone is watching, sharing each sample among all viewers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable

from zzol_relay.base.background.tasks import LoopLocal, start_task
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.log import get_logger
from zzol_relay.operations.sample import Sample

_log = get_logger("zzol_relay.dashboard")

_MAX_DUTY_CYCLE = 0.05
"""Target limit on the fraction of time spent sampling. Slow samples lengthen the interval, up to 10 seconds."""


class TooManyViewers(Exception):  # noqa: N818 - not an error
    """The maximum number of viewers is reached."""


class Live:
    """Calls ``take_sample`` on a thread, at most every ``interval`` seconds, for up to ``max_viewers`` viewers."""

    def __init__(self, take_sample: Callable[[], Sample], *, interval: float = 3.0, max_viewers: int = 50) -> None:
        self._take_sample = take_sample
        self._interval = interval
        self._max_viewers = max_viewers
        self._latest: Sample | None = None
        self._taken = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._changed = LoopLocal(asyncio.Condition)
        self._lock = LoopLocal(asyncio.Lock)
        self._thread = ThreadPool("dashboard")
        self.watching = 0
        """The number of viewers."""

    async def latest(self) -> Sample:
        """The newest sample if it is fresh enough, or else a new one."""
        async with self._lock.get():
            if self._latest is None or time.monotonic() - self._taken >= self._interval:
                self._latest = await self._thread.run(self._take_sample)
                self._taken = time.monotonic()
            return self._latest

    def expire(self) -> None:
        """Invalidate the cached sample after an action has made it outdated. Thread-safe."""
        self._taken = float("-inf")

    async def watch(self) -> AsyncGenerator[Sample]:
        """Yield the latest sample, then each new one. Slow viewers skip samples. Raises ``TooManyViewers``."""
        if self.watching >= self._max_viewers:
            raise TooManyViewers
        self.watching += 1
        try:
            # If nobody has watched for a while, the newest sample is old: wait for the next one.
            outdated = time.monotonic() - self._taken > self.sample_interval() + 1.0
            seen = self._latest if outdated else None
            if self._task is None or self._task.done():
                self._task = start_task(self._run(), name="zzol-relay-dashboard")
            while True:
                async with self._changed.get():
                    while self._latest is None or self._latest is seen:
                        await self._changed.get().wait()
                    seen = self._latest
                yield seen
        finally:
            self.watching -= 1
            if not self.watching and self._task is not None:
                self._task.cancel()
                self._task = None

    async def _run(self) -> None:
        while True:
            try:
                await self.latest()
            except Exception:
                _log.exception("the dashboard could not refresh its overview; retrying")
            async with self._changed.get():
                self._changed.get().notify_all()
            await asyncio.sleep(self.sample_interval())

    def sample_interval(self) -> float:
        """Seconds between two samples."""
        took = self._latest.took if self._latest is not None else 0.0
        return min(10.0, max(self._interval, took / _MAX_DUTY_CYCLE))
