"""Coalesces concurrent reads into one. After a restart, a whole room makes the same request at once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.errors import BrokerUnavailableError

T = TypeVar("T")


class SharedRead(Generic[T]):
    """Callers that arrive during a read share the next one, so no result is older than its request.

    A caller that is cancelled does not end the read. ``tasks`` has the unfinished reads, for their owner to end.
    """

    def __init__(self, read: Callable[[], Awaitable[T]], tasks: TaskSet) -> None:
        self._read = read
        self._tasks = tasks
        self._last: asyncio.Task[T] | None = None
        self._begun = False

    async def __call__(self) -> T:
        task = self._last
        if task is None or self._begun or task.done():
            task = self._tasks.start(self._after(task), name="zzol-relay-hub-read")
            self._last = task
            self._begun = False
            task.add_done_callback(self._ended)
        await asyncio.wait((task,))
        if task.cancelled():
            raise BrokerUnavailableError("the hub has stopped")
        return task.result()

    async def _after(self, before: asyncio.Task[T] | None) -> T:
        if before is not None and not before.done():
            await asyncio.wait((before,))
        self._begun = True
        return await self._read()

    def _ended(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            # All callers may have gone, and asyncio would log the error.
            task.exception()
