"""Executors that keep working after the main thread has returned.

A program may start its server on a thread and let the main thread return. Python then shuts down every
``ThreadPoolExecutor``, although the process keeps running.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet

from zzol_relay.base.background.thread_pool import IDLE_TIMEOUT_SECONDS, THREAD_PREFIX, ThreadPool
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.private_access import call_before_exit

P = ParamSpec("P")
T = TypeVar("T")

_KEEP_THREADS_SECONDS = 10.0
"""How long an executor keeps an idle thread, which may hold a database connection or other state of the application."""
_MAX_DEFAULT_THREADS = 32
_THREADS_NEED_MAIN_THREAD = (3, 12) <= sys.version_info < (3, 12, 3)

_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_own_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_pools: WeakSet[ThreadPool] = WeakSet()
_pools_lock = threading.RLock()
_calls: set[Future[Any]] = set()
"""The unfinished calls of all executors."""
_has_main_returned = False


class ResilientExecutor(ThreadPoolExecutor):
    """An executor whose threads exit when idle, and which accepts calls for as long as the application is running.

    If ``submit`` raises, the call never runs. The process waits for accepted calls to finish before it exits. The
    threads inherit ``daemon`` from the caller, and pass it on to any thread that a call starts, such as a handler's
    ``threading.Timer``.

    The base class does none of the work, but asyncio requires it of a default executor.
    """

    def __init__(self, name: str, max_threads: int = 1) -> None:
        super().__init__(max_threads)
        self._pool = ThreadPool(name, max_threads, daemon=None)
        # Python doesn't wait for daemon threads, so after the exit hook, a non-daemon thread waits for the calls.
        self._exit_guards = ThreadPool(f"{name}-exit-guard", max_threads, daemon=False)
        self._own_calls: set[Future[Any]] = set()
        self._is_closed = False
        with _pools_lock:
            _pools.add(self._pool)
            if not _has_main_returned:
                self._pool.set_idle_timeout(_KEEP_THREADS_SECONDS)

    def submit(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        is_exiting = _has_main_returned and not threading.main_thread().is_alive() and not is_application_running()
        if self._is_closed or is_exiting:
            raise RuntimeError("cannot schedule new futures after shutdown")
        future = self._pool.submit(functools.partial(work, *args, **kwargs))
        for calls in (_calls, self._own_calls):
            calls.add(future)
            future.add_done_callback(calls.discard)
        if _has_main_returned:
            # The call has been accepted, so it must not be reported as failed if the guard can't start.
            with suppress(RuntimeError):
                self._exit_guards.submit(functools.partial(concurrent.futures.wait, [future]))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_closed = True
        if cancel_futures:
            for call in self._own_calls.copy():
                call.cancel()
        self._pool.set_idle_timeout(0.0)
        if wait:
            self._pool.join()


def are_calls_running() -> bool:
    """Return whether any executor has a call that the process would wait for at its exit."""
    return bool(_calls)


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


def own_default_executor(loop: asyncio.AbstractEventLoop, concurrency: int) -> None:
    """Give a loop of ours enough threads for ``concurrency`` calls of ``asyncio.to_thread``, and some to spare."""
    loop.set_default_executor(ResilientExecutor("default", concurrency + _MAX_DEFAULT_THREADS))
    _own_loops.add(loop)


def keep_default_executor_working() -> None:
    """Replace the running loop's default executor when Python shuts it down.

    aiohttp and the async database drivers need it for DNS lookups, and handlers need it for ``asyncio.to_thread``.
    """
    _loops.add(asyncio.get_running_loop())
    if _has_main_returned:
        _replace_default_executors()


def _replace_default_executors() -> None:
    while True:
        try:
            loop = _loops.pop()
        except KeyError:
            return
        if loop not in _own_loops:
            loop.set_default_executor(ResilientExecutor("default", _MAX_DEFAULT_THREADS))


def _after_main_thread() -> None:
    global _has_main_returned
    with _pools_lock:
        _has_main_returned = True
        # Python is about to wait for the threads, including the idle ones.
        for pool in _pools:
            pool.set_idle_timeout(IDLE_TIMEOUT_SECONDS)
    _replace_default_executors()
    concurrent.futures.wait(_calls.copy())


def _after_fork() -> None:
    global _pools_lock
    _pools_lock = threading.RLock()
    _calls.clear()


# Exit hooks run in reverse order, so this one follows the hooks that stop a relay, and precedes the standard library's.
try:
    call_before_exit(_after_main_thread)
except (RuntimeError, ConfigurationError):
    # The main thread has already returned, or we won't be told when it does.
    _has_main_returned = True
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
