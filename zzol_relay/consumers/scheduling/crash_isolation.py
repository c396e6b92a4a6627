"""Runs crash suspects one at a time, across all consumers of a relay.

A crash costs every running event an attempt. If the same events ran together after each restart, the healthy ones would
become dead letters with the one that kills the process. A *suspect* is an entry that this process has taken over after
several deliveries, and whose handler has not returned here yet. Other events do not wait for suspects.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

_LOCK_TIMEOUT_SECONDS = 30.0
"""A suspect that hangs loses the lock after this time. Its handler keeps running."""


class CrashIsolation:
    """A fair lock with a lease. Use it on one event loop."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        await self._lock.acquire()
        # The stack releases the lock once: at the timeout, or at the end of the block.
        with contextlib.ExitStack() as lease:
            lease.callback(self._lock.release)
            timer = asyncio.get_running_loop().call_later(_LOCK_TIMEOUT_SECONDS, lease.close)
            lease.callback(timer.cancel)
            yield
