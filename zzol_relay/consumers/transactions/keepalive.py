"""Ping the connections of slow handlers, so that the idle limit ends only the transactions of a frozen process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from sqlalchemy.util import greenlet_spawn

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.tasks import TaskSet

_PING_INTERVAL_SECONDS = 120.0


class Keepalive:
    """Calls each function that stays in ``pings`` for a whole interval. Any thread may change that set."""

    def __init__(self, *, is_async: bool) -> None:
        self.pings: set[Callable[[], None]] = set()
        self._is_async = is_async
        self._seen: set[Callable[[], None]] = set()
        self._tasks = TaskSet()
        self._threads: ResilientExecutor | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, concurrency: int) -> None:
        if not self._is_async:
            # One thread for each transaction, so that an unresponsive connection doesn't delay the others' pings.
            self._threads = ResilientExecutor("consumer-keepalive", concurrency)
        self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_PING_INTERVAL_SECONDS, self._tick)
        current = self.pings.copy()
        slow = current & self._seen
        self._seen = current
        for ping in slow:
            if self._threads is None:
                self._tasks.start(greenlet_spawn(ping), name="zzol-relay-keepalive")
            else:
                self._threads.submit(ping)
