"""Drains a webhook's shard before it moves, without letting all its channels wait for one slow request.

The shard can move only while none of its requests runs. So an attempt suspends all its lanes for a short time. If a
request outlasts that, the other lanes resume, and the next attempt follows when the slow requests have ended. Each
attempt waits twice as long. Requests have a timeout, so the shard moves even if all of them are slow.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from zzol_relay.consumers.scheduling.lanes import Lanes

_FIRST_TIMEOUT_SECONDS = 0.5
_POLL_SECONDS = 0.02


class ShardDrain:
    """One instance per shard. Not thread-safe. Call ``reset`` when the handover has ended, or has failed."""

    def __init__(self, lanes: Lanes, stream_key: str) -> None:
        self._lanes = lanes
        self._key = stream_key
        self._timeout = _FIRST_TIMEOUT_SECONDS
        self._slow: set[str] = set()

    async def attempt(self, report_alive: Callable[[], None]) -> bool:
        """True if no request runs. Then none begins until ``reset``."""
        self._lanes.suspend(self._key, lambda lane: True)
        deadline = time.monotonic() + self._timeout
        while self._lanes.running(self._key) and time.monotonic() < deadline:
            report_alive()
            await asyncio.sleep(_POLL_SECONDS)
        self._slow = self._lanes.running(self._key)
        if not self._slow:
            return True
        self._timeout *= 2
        self._suspend_slow()
        return False

    def poll(self) -> bool:
        """Resume the lanes whose slow request has ended. Returns whether another one still runs."""
        if self._slow and (ended := self._slow - self._lanes.running(self._key)):
            self._slow -= ended
            self._suspend_slow()
        return bool(self._slow)

    def reset(self) -> None:
        self._timeout = _FIRST_TIMEOUT_SECONDS
        self._slow = set()
        self._lanes.resume(self._key)

    def _suspend_slow(self) -> None:
        # Otherwise a slow channel with a backlog would begin its next request before the next attempt.
        self._lanes.suspend(self._key, lambda lane: lane in self._slow)
