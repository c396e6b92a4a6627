"""Executors that keep working after the main thread has returned.

A program may start its server on a thread and let the main thread return. Python then shuts down every
``ThreadPoolExecutor``, although the process keeps running. The fallbacks in this module only take effect at that point.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet

from zzol_relay.base.background.thread_pool import THREAD_PREFIX, ThreadPool
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.private_access import call_before_exit

P = ParamSpec("P")
T = TypeVar("T")

_REFUSED = "cannot schedule new futures"
"""Identifies a rejected call. If ``submit`` raises any other ``RuntimeError``, the call is queued and may still run."""
_MAX_DEFAULT_THREADS = 32
_THREADS_NEED_MAIN_THREAD = (3, 12) <= sys.version_info < (3, 12, 3)

_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_has_main_returned = False


class ResilientExecutor(ThreadPoolExecutor):
    """An executor that falls back to a ``ThreadPool`` if Python shuts it down while the application is running.

    In both modes, the process waits for accepted calls to finish before it exits. The threads inherit ``daemon`` from
    the caller, and pass it on to any thread that a call starts, such as a handler's ``threading.Timer``.
    """

    def __init__(self, name: str, max_threads: int = 1) -> None:
        super().__init__(max_threads, THREAD_PREFIX + name)
        self._fallback = ThreadPool(name, max_threads, daemon=None)
        # Python doesn't wait for daemon threads, so a non-daemon thread waits for each fallback call.
        self._exit_guards = ThreadPool(f"{name}-exit-guard", max_threads, daemon=False)
        self._fallback_calls: set[Future[Any]] = set()
        self._is_closed = False

    def submit(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(work, *args, **kwargs)
        except RuntimeError as error:
            if self._is_closed or _REFUSED not in str(error) or not is_application_running():
                raise
        call = functools.partial(work, *args, **kwargs)
        future = self._fallback.submit(functools.partial(self._call_after_earlier_calls, call))
        self._fallback_calls.add(future)
        future.add_done_callback(self._fallback_calls.discard)
        self._exit_guards.submit(functools.partial(concurrent.futures.wait, [future]))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_closed = True
        calls = self._fallback_calls.copy()
        if cancel_futures:
            for call in calls:
                call.cancel()
        super().shutdown(wait, cancel_futures=cancel_futures)
        if wait and calls:
            concurrent.futures.wait(calls)

    def _call_after_earlier_calls(self, call: Callable[[], T]) -> T:
        # Wait for the original executor's calls first, to preserve the concurrency limit and, with a single thread, the
        # call order.
        super().shutdown(wait=True)
        return call()


def are_new_threads_refused() -> bool:
    """Return whether the application has outlived its main thread and this Python version now can't start threads."""
    return _THREADS_NEED_MAIN_THREAD and not threading.main_thread().is_alive() and is_application_running()


def is_application_running() -> bool:
    """Return whether an application thread, other than the main thread, is keeping the process alive."""
    others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
    return any(not thread.daemon and not thread.name.startswith(THREAD_PREFIX) for thread in others)


async def run_to_completion(name: str, work: Callable[[], T]) -> T:
    """Run startup or shutdown code on a new thread. Python joins it at exit, even if the task was canceled."""
    thread = ResilientExecutor(name)
    future = thread.submit(contextvars.copy_context().run, work)
    thread.shutdown(wait=False)
    return await asyncio.shield(asyncio.wrap_future(future))


def keep_default_executor_working() -> None:
    """Replace the running loop's default executor when Python shuts it down.

    aiohttp and the async database drivers need it for DNS lookups, and handlers need it for ``asyncio.to_thread``.
    """
    _loops.add(asyncio.get_running_loop())
    _watch_main_thread()
    if _has_main_returned:
        _replace_default_executors()


@functools.cache
def _watch_main_thread() -> None:
    with suppress(ConfigurationError):
        try:
            call_before_exit(_replace_default_executors)
        except RuntimeError:
            # The main thread has already returned.
            _replace_default_executors()


def _replace_default_executors() -> None:
    global _has_main_returned
    _has_main_returned = True
    while True:
        try:
            loop = _loops.pop()
        except KeyError:
            return
        loop.set_default_executor(ResilientExecutor("default", _MAX_DEFAULT_THREADS))
