"""Creates the event loop of a background thread, also if gevent or eventlet has made that thread a greenlet.

asyncio keeps its running loop per native thread, which all greenlets share. An ordinary loop would seem to run in every
request, so ``asyncio.run()`` and async views would raise. Ours is the running loop only while its own greenlet runs.

A native thread is no alternative: handlers and listeners use the application's sockets, which gevent binds to a thread.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
import threading
from collections.abc import Callable
from typing import Any, NamedTuple, ParamSpec, TypeVar

import greenlet  # type: ignore[import-untyped]

P = ParamSpec("P")
T = TypeVar("T")

_running: dict[_GreenletLoop, int] = {}
"""The running greenlet loops, oldest first, with the ids of their native threads."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A loop whose ``run_forever`` is the target of a ``threading.Thread``."""
    if has_greenlets_for_threads():
        return _GreenletLoop()
    return asyncio.new_event_loop()


def call_with_loop(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call ``work``, which schedules on the running loop. A greenlet without one uses its thread's background loop."""
    if not _running or _runs_a_loop():
        return work(*args, **kwargs)
    loops = [loop for loop, thread in tuple(_running.items()) if thread == threading.get_native_id()]
    if not loops:
        return work(*args, **kwargs)
    isolation = _Isolation(loops[0])
    isolation.enter()
    try:
        return work(*args, **kwargs)
    finally:
        isolation.leave()
        # Wakes the loop, which may be waiting for I/O.
        loops[0].call_soon_threadsafe(lambda: None)


def _runs_a_loop() -> bool:
    """Whether the calling greenlet runs a loop. That of an async view seems to run in all other greenlets too."""
    loop = asyncio._get_running_loop()
    caller = threading.get_ident()
    return loop is not None and getattr(loop, "_thread_id", caller) == caller


def has_greenlets_for_threads() -> bool:
    """Whether gevent or eventlet has patched threading."""
    return threading.get_ident.__module__.startswith(("gevent", "eventlet"))


class _ThreadState(NamedTuple):
    """What asyncio keeps per native thread. The task is part of that from Python 3.14 on."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    generator_hooks: tuple[Any, Any] = (None, None)


def _swap_thread_state(new: _ThreadState) -> _ThreadState:
    """Install a state, and return the previous one. asyncio exports these functions for other loop implementations."""
    loop = asyncio._get_running_loop()
    task = asyncio.current_task(loop) if loop else None
    previous = _ThreadState(loop, task, sys.get_asyncgen_hooks())
    if loop and task:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(new.loop)
    if new.loop and new.task:
        asyncio._enter_task(new.loop, new.task)
    sys.set_asyncgen_hooks(*new.generator_hooks)
    return previous


class _Isolation:
    """Gives the calling greenlet its own ``_ThreadState`` from ``enter`` to ``leave``.

    Other greenlets can run in between, as when a listener writes to a socket. So it is also greenlet's
    trace function, which swaps the state at each switch.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._pid = os.getpid()
        self._owner: object = None
        self._saved = _ThreadState(loop)
        self._is_own_state = False
        self._is_tracing = False
        self._previous_trace: Callable[[Any, Any], object] | None = None

    def enter(self) -> None:
        self._owner = greenlet.getcurrent()
        self._use_state(own=True)
        if not self._is_tracing:
            self._previous_trace = greenlet.settrace(self)
            self._is_tracing = True

    def leave(self) -> None:
        self._owner = None
        self._use_state(own=False)
        # Trace functions form a stack. One that a profiler or an active isolation still calls is removed later.
        while isinstance(top := greenlet.gettrace(), _Isolation) and top._owner is None:
            greenlet.settrace(top._previous_trace)
            top._is_tracing = False

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        _, target = greenlets
        self._use_state(own=target is self._owner)
        if self._previous_trace is not None:
            self._previous_trace(event, greenlets)

    def _use_state(self, *, own: bool) -> None:
        # Greenlets survive a fork, but the parent's loop must not become the running loop of the child.
        if own != self._is_own_state and os.getpid() == self._pid:
            self._saved = _swap_thread_state(self._saved)
            self._is_own_state = own


class _GreenletLoop(asyncio.SelectorEventLoop):
    """Leaves its isolation while it waits for I/O, so an idle loop traces no switches of the application."""

    def __init__(self) -> None:
        isolation = _Isolation()

        # Defined here, because monkey patching may replace the base class after this module is imported.
        class Selector(selectors.DefaultSelector):
            def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
                isolation.leave()
                try:
                    return super().select(timeout)
                finally:
                    isolation.enter()

        super().__init__(Selector())
        self._isolation = isolation

    def run_forever(self) -> None:
        _running[self] = threading.get_native_id()
        self._isolation.enter()
        try:
            super().run_forever()
        finally:
            self._isolation.leave()
            del _running[self]
