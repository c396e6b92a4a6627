"""Tell the event loop that calls on threads have ended, with less work than ``asyncio.wrap_future``.

That wakes the loop for each call, which takes several system calls and hands the GIL back and forth. Here, calls that
end before the loop has had its turn share one wake-up.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import deque
from contextlib import suppress
from typing import Any


class ThreadEnds:
    """Serves the event loop on which it is created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._ended: deque[asyncio.Future[None]] = deque()
        self._is_loop_woken = False

    def of(self, running: concurrent.futures.Future[Any]) -> asyncio.Future[None]:
        """Return a future that is done once ``running`` is. Canceling it doesn't cancel ``running``."""
        ended = self._loop.create_future()
        running.add_done_callback(lambda _: self._add(ended))
        return ended

    def _add(self, ended: asyncio.Future[None]) -> None:
        # No lock is needed: this appends before it reads the flag, and the loop clears the flag before it reads on.
        self._ended.append(ended)
        if not self._is_loop_woken:
            self._is_loop_woken = True
            # The loop may have been closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._is_loop_woken = False
        while self._ended:
            ended = self._ended.popleft()
            if not ended.cancelled():
                ended.set_result(None)
