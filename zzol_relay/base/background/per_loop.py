"""Give each event loop its own instance of a resource, such as a connection, and close it when the loop ends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Generic, TypeVar

T = TypeVar("T")


class _Held(Generic[T]):
    """One loop's resource."""

    def __init__(self, resource: T, close: Callable[[T], None]) -> None:
        self.resource = resource
        self.users = 0
        self.is_kept = True
        self.shutdown_hook = self._wait_for_shutdown()
        self._close = close
        self._loop = asyncio.get_running_loop()

    def release(self) -> None:
        """Close the resource as soon as it's unused. Call this on its loop."""
        self.is_kept = False
        if not self.users:
            self._close(self.resource)

    async def _wait_for_shutdown(self) -> AsyncGenerator[None, None]:
        # Runners such as asyncio.run() close all suspended async generators before they close the loop. A task could
        # detect this too, but would block a program that waits for all tasks to finish.
        try:
            yield
        finally:
            with suppress(RuntimeError):
                if asyncio.get_running_loop() is self._loop:
                    self.release()


class PerLoop(Generic[T]):
    """Holds one resource for each event loop. Thread-safe.

    ``close`` runs on the resource's loop, possibly more than once, and the resource must reopen itself if it's used
    again. If a loop closes without shutting down its async generators, its resource is left to the garbage collector.
    """

    def __init__(self, make: Callable[[], T], close: Callable[[T], None]) -> None:
        self._make = make
        self._close = close
        self._held: dict[asyncio.AbstractEventLoop, _Held[T]] = {}
        self._lock = threading.Lock()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[T]:
        """Yield the running loop's resource, which stays open during the block."""
        loop = asyncio.get_running_loop()
        with self._lock:
            is_new = loop not in self._held
            if is_new:
                self._forget_stopped_loops()
                self._held[loop] = _Held(self._make(), self._close)
            held = self._held[loop]
            held.users += 1
        try:
            if is_new:
                await anext(held.shutdown_hook)
            yield held.resource
        finally:
            held.users -= 1
            if not held.is_kept:
                held.release()

    async def close(self) -> None:
        """Close every resource as soon as it's unused. A later ``use`` creates a new one."""
        with self._lock:
            own = self._held.pop(asyncio.get_running_loop(), None)
            for loop in tuple(self._held):
                self._forget(loop)
        if own is not None:
            own.release()
            await own.shutdown_hook.aclose()

    def _forget_stopped_loops(self) -> None:
        for loop, held in tuple(self._held.items()):
            if loop.is_closed() or not (loop.is_running() or held.users):
                self._forget(loop)

    def _forget(self, loop: asyncio.AbstractEventLoop) -> None:
        held = self._held.pop(loop)
        # The loop may be closed.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(held.release)
