"""Helpers to start and track asyncio tasks, wait with a timeout, and cancel reliably."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import suppress
from contextvars import Context
from typing import Any, Generic, TypeVar

T = TypeVar("T")

_CANCEL_INTERVAL_SECONDS = 0.5


def start_task(
    work: Coroutine[Any, Any, T],
    *,
    name: str | None = None,
    context: Context | None = None,
    group: asyncio.TaskGroup | None = None,
) -> asyncio.Task[T]:
    """Run ``work`` in a new task that doesn't begin until the caller yields to the event loop.

    Use this instead of ``asyncio.create_task()``. If the application has installed an eager task factory, that function
    runs the coroutine at once, before the caller has stored the task or finished updating its own state.
    """
    create_task = asyncio.create_task if group is None else group.create_task
    if asyncio.get_running_loop().get_task_factory() is None:
        return create_task(work, name=name, context=context)

    # Don't bypass the factory: tracing libraries use one to see every task, and name it after its coroutine.
    is_created = False

    async def run() -> T:
        if not is_created:
            await asyncio.sleep(0)
        return await work

    run.__qualname__ = getattr(work, "__qualname__", run.__qualname__)
    task = create_task(run(), name=name, context=context)
    is_created = True
    # Avoid a "never awaited" warning if the task is canceled before the work begins.
    task.add_done_callback(lambda _: work.close())
    return task


class TaskSet:
    """Keeps unfinished tasks from being garbage-collected, since the event loop only holds weak references to them.

    ``on_error`` is called with each failed task's exception. If it is omitted, asyncio logs unretrieved exceptions.
    """

    def __init__(self, on_error: Callable[[BaseException], object] | None = None) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._on_error = on_error

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        # Iterate over a copy, because event loops on other threads may change the set.
        return iter(self._tasks.copy())

    def start(self, work: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
        """Run ``work`` in a new task and track it."""
        task = start_task(work, name=name)
        self.add(task)
        return task

    def add(self, task: asyncio.Task[Any]) -> None:
        """Track an existing task."""
        self._tasks.add(task)
        task.add_done_callback(self._forget)

    async def end(self) -> None:
        """Cancel the currently tracked tasks and wait for them to finish."""
        await end_tasks(list(self._tasks))

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if self._on_error is None or task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._on_error(error)


class LoopLocal(Generic[T]):
    """A value that is recreated when the running loop changes. Use it for asyncio locks, which bind to one loop."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._current: tuple[asyncio.AbstractEventLoop, T] | None = None

    def get(self) -> T:
        loop = asyncio.get_running_loop()
        if self._current is None or self._current[0] is not loop:
            self._current = (loop, self._make())
        return self._current[1]


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Wait until the event is set or ``timeout`` seconds have passed. If ``timeout`` is None, wait indefinitely."""
    if timeout is None:
        await event.wait()
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


async def end_tasks(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait for them to finish.

    Tasks that keep running are canceled again, because some libraries swallow cancellations. Before Python 3.12, even
    ``asyncio.wait_for`` can lose one in a race.
    """
    pending = set(tasks)
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=_CANCEL_INTERVAL_SECONDS)
    await asyncio.gather(*tasks, return_exceptions=True)


def has_failed(task: asyncio.Task[Any]) -> bool:
    return task.done() and (task.cancelled() or task.exception() is not None)
