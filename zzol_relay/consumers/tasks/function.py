"""Call a task's function: a ``def`` on a thread, and an ``async def`` in the current asyncio task, with its timeout."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from collections.abc import Coroutine
from typing import Any

from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.base.background.event_loop import call_isolated
from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.user_code import absorb_stray_cancellations
from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.handler_calls import converting_exit_exceptions, raise_unwrapped
from zzol_relay.consumers.monitoring.handler_span import SpanOf
from zzol_relay.consumers.tasks.declaration import Task
from zzol_relay.consumers.timeouts import HandlerTimeoutError
from zzol_relay.consumers.unfinished_work import await_result, wait_for_result


class TaskFunction:
    """Makes the calls of the task ``name``, each within ``span_of(event)``."""

    def __init__(self, name: str, task: Task, span_of: SpanOf) -> None:
        self._name = name
        self._task = task
        self._span_of = span_of
        self._threads: ResilientExecutor | None = None

    def start(self, concurrency: int) -> None:
        if not is_async_callable(self._task.function):
            self._threads = ResilientExecutor(f"task-{self._name}-call", concurrency)

    def stop(self) -> None:
        """Shut down the thread pool without interrupting running calls."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    async def call(self, event: InboundEvent) -> Any:
        """Return the function's result. The current asyncio task must have an owner (see ``user_code``)."""
        try:
            if self._threads is None:
                return await self._call_async(event)
            loop = asyncio.get_running_loop()
            run = contextvars.copy_context().run
            return await loop.run_in_executor(self._threads, call_isolated, loop, run, self._call_sync, event)
        except ExceptionGroup as group:
            raise_unwrapped(group)

    def _call_sync(self, event: InboundEvent) -> Any:
        with self._span_of(event), converting_exit_exceptions(), self._task.around():
            return _finished(wait_for_result(self._task.function(event)))

    async def _call_async(self, event: InboundEvent) -> Any:
        seconds = self._task.timeout
        try:
            with self._span_of(event), converting_exit_exceptions():
                if seconds is None:
                    return _finished(await await_result(await self._task.function(event)))
                return _finished(await self._call_within(seconds, event))
        finally:
            await absorb_stray_cancellations()

    async def _call_within(self, seconds: float, event: InboundEvent) -> Any:
        """Cancel the call after ``seconds``. If it ignores that, it keeps its lane, and succeeds if it returns."""
        try:
            async with asyncio.timeout(seconds) as timeout:
                return await await_result(await self._task.function(event))
        except TimeoutError as error:
            if not timeout.expired():
                raise
            # The cancellation's traceback shows where the call was waiting.
            traceback = (error.__cause__ or error).__traceback__
            problem = f"the call exceeded its timeout of {seconds:g} s and was canceled; it may have taken effect"
            raise HandlerTimeoutError(problem).with_traceback(traceback) from None


def _finished(result: Any) -> Any:
    """Refuse another library's coroutine, such as that of aiohttp's ``post()``, because its call hasn't been made."""
    if isinstance(result, Coroutine) and not inspect.iscoroutine(result):
        result.close()
        raise RelayError(f"the task returned a {type(result).__name__} that has never run; await it in an async def")
    return result
