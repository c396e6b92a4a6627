"""Run entries suspected of crashing the process one at a time, across all of a relay's consumers.

A crash uses up an attempt for every running event. If the same events ran together after each restart, the healthy ones
would become dead letters along with the one that kills the process.

A *suspect* is an entry that this process took over after several deliveries, unless its last attempt is known to have
ended in a failure or a graceful stop. Suspects wait only for each other; other events keep running.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

ISOLATION_SECONDS = 30.0
"""A suspect that hangs loses the lock after this time. Its handler keeps running."""


class CrashIsolation:
    """A fair lock with a lease. Use it on one event loop."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        await self._lock.acquire()
        # The ExitStack releases the lock exactly once: on timeout or at the end of the block, whichever comes first.
        with contextlib.ExitStack() as lease:
            lease.callback(self._lock.release)
            timer = asyncio.get_running_loop().call_later(ISOLATION_SECONDS, lease.close)
            lease.callback(timer.cancel)
            yield
