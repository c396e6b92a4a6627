"""Call a task's function with its timeout: a ``def`` on a thread, and an ``async def`` in the current asyncio task."""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import inspect
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.base.background.event_loop import call_isolated
from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.user_code import absorb_stray_cancellations, raise_if_cancelled
from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.consumers.handler_calls import converting_exit_exceptions, raise_unwrapped
from zzol_relay.consumers.monitoring.handler_span import SpanOf
from zzol_relay.consumers.monitoring.handler_timer import frames_of_thread, traceback_of
from zzol_relay.consumers.targets import Task
from zzol_relay.consumers.tasks.thread_ends import ThreadEnds
from zzol_relay.consumers.timeouts import HandlerTimeoutError, RepeatedCancel
from zzol_relay.consumers.unfinished_work import await_result, wait_for_result

_NO_THREAD_SECONDS = 1.0


@dataclasses.dataclass(slots=True, eq=False)
class ThreadCall:
    """A call of a ``def`` function. ``began`` is None while it waits for a thread."""

    began: float | None = None
    thread_id: int = 0
    error: Exception | None = None

    def timeout_error(self, seconds: float) -> HandlerTimeoutError:
        """Describe an overdue call. The traceback shows where its thread is now."""
        problem = f"the call exceeded its timeout of {seconds:g} s and can't be interrupted; it may have taken effect"
        return HandlerTimeoutError(problem).with_traceback(traceback_of(frames_of_thread(self.thread_id)))


OnOverdue = Callable[[ThreadCall], None]


class TaskFunction:
    """Makes the calls of the task ``name``, each within ``span_of(event)``."""

    def __init__(self, name: str, task: Task, span_of: SpanOf) -> None:
        self._name = name
        self._task = task
        self._span_of = span_of
        self._threads: ResilientExecutor | None = None
        self._ends: ThreadEnds

    @property
    def runs_on_threads(self) -> bool:
        return self._threads is not None

    def start(self, concurrency: int) -> None:
        if not is_async_callable(self._task.function):
            self._threads = ResilientExecutor(f"task-{self._name}-call", concurrency)
            self._ends = ThreadEnds()

    def stop(self) -> None:
        """Shut down the thread pool without interrupting running calls."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    async def call(self, event: InboundEvent, on_overdue: OnOverdue) -> Any:
        """Return the function's result. The current asyncio task must have an owner (see ``user_code``).

        A ``def`` that exceeds its timeout keeps running, and is passed to ``on_overdue``.
        """
        try:
            if self._threads is None:
                return await self._call_async(event)
            return await self._call_on_thread(self._threads, event, on_overdue)
        except ExceptionGroup as group:
            raise_unwrapped(group, is_from_call=True)

    async def _call_on_thread(self, threads: ResilientExecutor, event: InboundEvent, on_overdue: OnOverdue) -> Any:
        loop = asyncio.get_running_loop()
        call = ThreadCall()
        run = contextvars.copy_context().run
        try:
            running = threads.submit(call_isolated, loop, run, self._call_sync, event, call)
        except RuntimeError as error:
            raise RetryLater("the process can't start a thread for the call", after=_NO_THREAD_SECONDS) from error
        ended = self._ends.of(running)
        try:
            if self._task.timeout is not None:
                await _watch(call, ended, self._task.timeout, on_overdue)
            await ended
        except BaseException:
            running.cancel()
            raise
        if running.cancelled():
            # The pool was shut down before the call got a thread.
            raise asyncio.CancelledError
        result = running.result()
        if call.error is not None:
            raise call.error
        return result

    def _call_sync(self, event: InboundEvent, call: ThreadCall) -> Any:
        call.thread_id = threading.get_ident()
        call.began = time.monotonic()
        try:
            with self._span_of(event), converting_exit_exceptions(), self._task.around():
                return _finished(wait_for_result(self._task.function(event)))
        except Exception as error:
            # asyncio would replace a TimeoutError, which loses its traceback, and take a CancelledError for its own.
            call.error = error
            return None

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
        """Cancel the call after ``seconds``. If it returns all the same, it has succeeded."""
        timeout = RepeatedCancel()
        timeout.start(seconds)
        try:
            return await await_result(await self._task.function(event))
        except asyncio.CancelledError as error:
            if not timeout.has_expired:
                raise
            # The cancellation's traceback shows where the call was waiting.
            traceback = error.__traceback__
        finally:
            timeout.stop()
        raise_if_cancelled()
        problem = f"the call exceeded its timeout of {seconds:g} s and was canceled; it may have taken effect"
        raise HandlerTimeoutError(problem).with_traceback(traceback)


async def _watch(call: ThreadCall, ended: asyncio.Future[None], seconds: float, on_overdue: OnOverdue) -> None:
    """Wait until the call has ended or is overdue. Its wait for a thread doesn't count."""
    while not ended.done():
        left = seconds if call.began is None else call.began + seconds - time.monotonic()
        if left <= 0:
            on_overdue(call)
            return
        await asyncio.wait([ended], timeout=left)


def _finished(result: Any) -> Any:
    """Refuse another library's coroutine, such as that of aiohttp's ``post()``, because its call hasn't been made."""
    if isinstance(result, Coroutine) and not inspect.iscoroutine(result):
        result.close()
        raise RelayError(f"the task returned a {type(result).__name__} that has never run; await it in an async def")
    return result
