"""Drains a webhook's shard before it moves, without letting all its channels wait for one slow request.

The shard can move only while none of its requests runs. So an attempt suspends all its lanes for a short time. If a
request outlasts that, the other lanes resume until the slow requests have ended. That happens once per handover, so the
shard moves even if all requests are slow.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from zzol_relay.consumers.scheduling.lanes import Lanes

_TIMEOUT_SECONDS = 0.5
_POLL_SECONDS = 0.02


class ShardDrain:
    """One instance per shard. Not thread-safe. Call ``reset`` when the handover has ended, or has failed."""

    def __init__(self, lanes: Lanes, stream_key: str) -> None:
        self._lanes = lanes
        self._key = stream_key
        self.was_postponed = False
        self._slow: set[str] = set()

    async def attempt(self, report_alive: Callable[[], None]) -> bool:
        """False if the handover must be postponed. Otherwise no request begins until ``reset``."""
        self._lanes.suspend(self._key, lambda lane: True)
        if self.was_postponed:
            return True
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while self._lanes.running(self._key) and time.monotonic() < deadline:
            report_alive()
            await asyncio.sleep(_POLL_SECONDS)
        self._slow = self._lanes.running(self._key)
        if not self._slow:
            return True
        self.was_postponed = True
        self._suspend_slow()
        return False

    def poll(self) -> bool:
        """Resume the lanes whose slow request has ended. Returns whether another one still runs."""
        if self._slow and (ended := self._slow - self._lanes.running(self._key)):
            self._slow -= ended
            self._suspend_slow()
        return bool(self._slow)

    def reset(self) -> None:
        self.was_postponed = False
        self._slow = set()
        self._lanes.resume(self._key)

    def _suspend_slow(self) -> None:
        # Otherwise a slow channel with a backlog would begin its next request before the next attempt.
        self._lanes.suspend(self._key, lambda lane: lane in self._slow)
