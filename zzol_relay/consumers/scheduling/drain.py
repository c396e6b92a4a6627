"""Drain the shard of a task or webhook before a handover, without making all its channels wait for one slow request.

A shard can move to another process only while it has no requests in flight, so a drain attempt briefly suspends all its
lanes. If some requests don't finish in that time, the handover is postponed until they do, and the other lanes resume.
Each further attempt waits longer, so the shard moves even if every request is slow. A call that hangs keeps the shard
in this process, where it holds up only its own channel.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from zzol_relay.consumers.scheduling.lanes import Lanes

_TIMEOUT_SECONDS = 0.5
_SECOND_TIMEOUT_SECONDS = 30.0
"""This doubles with each further attempt."""
_POLL_SECONDS = 0.02


class ShardDrain:
    """Drains one shard. Call ``reset`` once the handover has completed or failed. Not thread-safe."""

    def __init__(self, lanes: Lanes, stream_key: str) -> None:
        self._lanes = lanes
        self._key = stream_key
        self._timeout = _TIMEOUT_SECONDS
        self._slow: set[str] = set()

    @property
    def was_postponed(self) -> bool:
        return self._timeout > _TIMEOUT_SECONDS

    @property
    def is_postponed(self) -> bool:
        """Whether the handover waits for slow requests, as of the last ``poll``."""
        return bool(self._slow)

    async def attempt(self, report_alive: Callable[[], None], is_due: Callable[[], bool]) -> bool:
        """Try to drain the shard while the handover ``is_due()``. Return False if it must be postponed.

        After this returns True, no new request starts until ``reset`` is called.
        """
        self._lanes.suspend(self._key, lambda lane: True)
        deadline = time.monotonic() + self._timeout
        while self._lanes.running(self._key) and is_due() and time.monotonic() < deadline:
            report_alive()
            await asyncio.sleep(_POLL_SECONDS)
        self._slow = self._lanes.running(self._key)
        if not self._slow:
            return True
        self._timeout = max(_SECOND_TIMEOUT_SECONDS, 2 * self._timeout)
        self._suspend_slow()
        return False

    def poll(self) -> bool:
        """Resume the lanes whose slow request has finished. Return whether any slow request is still in flight."""
        if self._slow and (ended := self._slow - self._lanes.running(self._key)):
            self._slow -= ended
            self._suspend_slow()
        return self.is_postponed

    def reset(self) -> None:
        self._timeout = _TIMEOUT_SECONDS
        self._slow = set()
        self._lanes.resume(self._key)

    def _suspend_slow(self) -> None:
        # Keep slow lanes suspended, or one with a backlog would start another request before the next drain attempt.
        self._lanes.suspend(self._key, lambda lane: lane in self._slow)
