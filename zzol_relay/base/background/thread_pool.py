"""A thread pool for blocking calls made from the application's event loop.

``asyncio.to_thread`` is unsuitable because it uses the application's default executor, which has only six threads on a
two-core machine. Calls to an unresponsive server would occupy them all, blocking even the application's DNS lookups.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, ParamSpec, TypeVar

from zzol_relay.base.log import Once, get_logger

_log = get_logger("zzol_relay")

P = ParamSpec("P")
T = TypeVar("T")

THREAD_PREFIX = "zzol-relay-"
IDLE_TIMEOUT_SECONDS = 0.2
"""How long an idle thread waits for work before exiting, by default."""

_refusals = Once()


class ThreadPool:
    """A pool of up to ``max_threads`` threads that start on demand and exit when idle, so it needs no closing.

    Calls are queued while all threads are busy. Canceling ``run`` dequeues its call, so the number of waiting tasks
    bounds the queue. The pool can be used from any event loop, and after a fork. With ``daemon=None``, a thread
    inherits the flag from the caller that starts it.
    """

    def __init__(self, name: str, max_threads: int = 1, *, daemon: bool | None = True) -> None:
        self._name = THREAD_PREFIX + name
        self._daemon = daemon
        self._max_threads = max_threads
        self._idle_timeout = IDLE_TIMEOUT_SECONDS
        self._reset()

    async def run(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like ``asyncio.to_thread``. A call that has started keeps its thread even if the task is canceled."""
        future = self.submit(functools.partial(contextvars.copy_context().run, work, *args, **kwargs))
        try:
            return await asyncio.wrap_future(future)
        finally:
            with self._lock:
                self._waiting.pop(future, None)

    def submit(self, work: Callable[[], T]) -> Future[T]:
        """Queue a call from any thread.

        If no further thread can be started, the call waits for one of the running ones. If there is none, this raises
        ``RuntimeError``, and the call never runs.
        """
        self._detect_fork()
        future: Future[T] = Future()
        with self._lock:
            if self._idle:
                # Wake the most recently used thread, so that the others can exit after a burst.
                self._idle.popitem()[0].notify()
            elif len(self._threads) < self._max_threads:
                self._add_thread()
            self._waiting[future] = work
        return future

    def set_idle_timeout(self, seconds: float) -> None:
        """Change how long a thread waits for work, also for the threads that are waiting now."""
        self._detect_fork()
        with self._lock:
            self._idle_timeout = seconds
            while self._idle:
                self._idle.popitem()[0].notify()

    def join(self) -> None:
        """Wait until the present threads have exited."""
        self._detect_fork()
        with self._lock:
            threads = tuple(self._threads)
        for thread in threads:
            thread.join()

    def _detect_fork(self) -> None:
        if self._pid != os.getpid():
            self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._waiting: dict[Future[Any], Callable[[], Any]] = {}
        self._threads: set[threading.Thread] = set()
        self._idle: dict[threading.Condition, None] = {}
        """A stack of the conditions that wake the idle threads."""
        self._pid = os.getpid()

    def _add_thread(self) -> None:
        thread: threading.Thread = threading.Thread(
            target=lambda: self._serve(thread), name=self._name, daemon=self._daemon
        )
        try:
            thread.start()
        except RuntimeError as error:
            if not self._threads:
                raise
            if _refusals.is_first(self._name):
                _log.warning(
                    "could not start another thread, so calls wait for a running one; lower concurrency, or raise the"
                    " process's limits on threads and memory",
                    extra={"pool": self._name, "threads": len(self._threads), "error": str(error)},
                )
        else:
            self._threads.add(thread)

    def _serve(self, thread: threading.Thread) -> None:
        wakeup = threading.Condition(self._lock)
        while True:
            with self._lock:
                if not self._wait_for_call(wakeup):
                    self._threads.discard(thread)
                    return
                future = next(iter(self._waiting))
                work = self._waiting.pop(future)
            _call(work, future)
            # An idle thread must not keep the call's arguments and result in memory.
            del work, future

    def _wait_for_call(self, wakeup: threading.Condition) -> bool:
        while not self._waiting:
            self._idle[wakeup] = None
            wakeup.wait(self._idle_timeout)
            has_timed_out = wakeup in self._idle
            if has_timed_out:
                del self._idle[wakeup]
                break
        return bool(self._waiting)


def _call(work: Callable[[], T], future: Future[T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)
