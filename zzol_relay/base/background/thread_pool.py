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

P = ParamSpec("P")
T = TypeVar("T")

THREAD_PREFIX = "zzol-relay-"
_IDLE_TIMEOUT_SECONDS = 0.2
"""How long an idle thread waits for work before exiting."""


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
        self._reset()

    async def run(self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like ``asyncio.to_thread``. A call that has started keeps its thread even if the task is canceled."""
        future = self.submit(functools.partial(contextvars.copy_context().run, work, *args, **kwargs))
        try:
            return await asyncio.wrap_future(future)
        finally:
            with self._condition:
                self._waiting.pop(future, None)

    def submit(self, work: Callable[[], T]) -> Future[T]:
        """Queue a call from any thread. Raises ``RuntimeError`` if it needs a thread that cannot be started."""
        if self._pid != os.getpid():
            self._reset()
        future: Future[T] = Future()
        with self._condition:
            free = self._threads - self._busy
            if len(self._waiting) >= free and self._threads < self._max_threads:
                threading.Thread(target=self._serve, name=self._name, daemon=self._daemon).start()
                self._threads += 1
            self._waiting[future] = work
            self._condition.notify()
        return future

    def _reset(self) -> None:
        self._condition = threading.Condition()
        self._waiting: dict[Future[Any], Callable[[], Any]] = {}
        self._threads = 0
        self._busy = 0
        self._pid = os.getpid()

    def _serve(self) -> None:
        while True:
            with self._condition:
                if not self._condition.wait_for(lambda: self._waiting, _IDLE_TIMEOUT_SECONDS):
                    self._threads -= 1
                    return
                future = next(iter(self._waiting))
                work = self._waiting.pop(future)
                self._busy += 1
            _call(work, future)
            with self._condition:
                self._busy -= 1


def _call(work: Callable[[], T], future: Future[T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)
