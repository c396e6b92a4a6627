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
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, ParamSpec, TypeVar

import greenlet  # type: ignore[import-untyped]

from zzol_relay.base.private_access import require

P = ParamSpec("P")
T = TypeVar("T")

_running: dict[_GreenletLoop, int] = {}
"""The running greenlet loops, oldest first, with the ids of their native threads."""
_switchers: dict[int, _Switcher] = {}
"""By the id of the native thread, while one of its greenlets is isolated."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A loop whose ``run_forever`` is the target of a ``threading.Thread``."""
    if not has_greenlets_for_threads():
        return asyncio.new_event_loop()
    require("Python", asyncio, "_set_running_loop", "_enter_task", "_leave_task")
    loop = _GreenletLoop()
    require("Python", loop, "_thread_id")
    return loop


def call_beside_loop(loop: asyncio.AbstractEventLoop, work: Callable[..., T], /, *args: Any) -> T:
    """Call the application's code on a worker thread of ``loop``.

    If that is a greenlet, ``get_event_loop()`` returns ``loop``, and ``asyncio.run()`` works beside other greenlets.
    """
    if not isinstance(loop, _GreenletLoop):
        return work(*args)
    isolation = _WorkerIsolation()
    isolation.enter()
    try:
        isolation.set_current_loop(loop)
        return work(*args)
    finally:
        isolation.leave()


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
    loop = _loop_or_none(asyncio.get_running_loop)
    caller = threading.get_ident()
    return loop is not None and getattr(loop, "_thread_id", caller) == caller


def _loop_or_none(get_loop: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop | None:
    try:
        return get_loop()
    except RuntimeError:
        return None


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
    loop = _loop_or_none(asyncio.get_running_loop)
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
    """Gives the calling greenlet its own ``_ThreadState`` from ``enter`` to ``leave``. Isolations may be nested."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._pid = os.getpid()
        self._saved = _ThreadState(loop)

    def enter(self) -> None:
        thread = threading.get_native_id()
        self._switcher = _switchers.get(thread) or _Switcher(thread)
        self._switcher.push(self)

    def leave(self) -> None:
        self._switcher.pop()

    def swap(self) -> None:
        """Install its state, or put the shared one back."""
        # Greenlets survive a fork, but the parent's loop must not become the running loop of the child.
        if os.getpid() == self._pid:
            self._swap()

    def _swap(self) -> None:
        self._saved = _swap_thread_state(self._saved)


class _WorkerIsolation(_Isolation):
    """Also has its own current loop, which ``get_event_loop()`` returns while none runs.

    All greenlets share that one if asyncio was imported before the monkey patching. Otherwise each has its own.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_current_shared = False
        self._saved_current: asyncio.AbstractEventLoop | None = None

    def set_current_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        previous = _loop_or_none(asyncio.get_event_loop)
        asyncio.set_event_loop(loop)
        seen_by_others = greenlet.greenlet(_loop_or_none).switch(asyncio.get_event_loop)
        self._is_current_shared = seen_by_others is loop
        if self._is_current_shared:
            self._saved_current = previous
        elif previous is not None and not previous.is_closed():
            # An earlier handler has chosen it for this thread.
            asyncio.set_event_loop(previous)

    def _swap(self) -> None:
        if not self._is_current_shared:
            super()._swap()
            return
        # A running loop would hide the current one.
        state = _swap_thread_state(_ThreadState())
        current = _loop_or_none(asyncio.get_event_loop)
        asyncio.set_event_loop(self._saved_current)
        _swap_thread_state(self._saved)
        self._saved = state
        self._saved_current = current


class _Switcher:
    """Swaps the state of one native thread at each switch of greenlets, as when a listener writes to a socket."""

    def __init__(self, thread: int) -> None:
        self._thread = thread
        self._isolations: dict[object, list[_Isolation]] = {}
        self._active: _Isolation | None = None

    def push(self, isolation: _Isolation) -> None:
        caller = greenlet.getcurrent()
        _switchers[self._thread] = self
        self._isolations.setdefault(caller, []).append(isolation)
        self.activate(caller)
        trace = greenlet.gettrace()
        if not (isinstance(trace, _Trace) and trace.switcher is self):
            greenlet.settrace(_Trace(self, trace))

    def pop(self) -> None:
        caller = greenlet.getcurrent()
        self._isolations[caller].pop()
        if not self._isolations[caller]:
            del self._isolations[caller]
        self.activate(caller)
        if not self._isolations:
            del _switchers[self._thread]
            # Trace functions form a stack. One that a profiler still calls is removed later.
            while isinstance(trace := greenlet.gettrace(), _Trace) and not trace.switcher._isolations:
                greenlet.settrace(trace.previous)

    def activate(self, target: object) -> None:
        isolation = self._isolation_of(target)
        if isolation is self._active:
            return
        if self._active is not None:
            self._active.swap()
        if isolation is not None:
            isolation.swap()
        self._active = isolation

    def _isolation_of(self, target: Any) -> _Isolation | None:
        """A child greenlet, such as SQLAlchemy's, inherits it. But not from the main greenlet, the ancestor of all."""
        while target not in self._isolations:
            target = target.parent
            if target is None or target.parent is None:
                return None
        return self._isolations[target][-1]


class _Trace(NamedTuple):
    """A trace function of greenlet."""

    switcher: _Switcher
    previous: Callable[[Any, Any], object] | None

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        _, target = greenlets
        self.switcher.activate(target)
        if self.previous is not None:
            self.previous(event, greenlets)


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
        if self.is_running():
            raise RuntimeError("the relay's event loop is already running; use asyncio.run() for a loop of your own")
        _running[self] = threading.get_native_id()
        self._isolation.enter()
        try:
            super().run_forever()
        finally:
            self._isolation.leave()
            del _running[self]

    # A handler may take the result of get_event_loop() for its own loop, and so run it and close it.

    def run_until_complete(self, future: Awaitable[T]) -> T:  # type: ignore[override]
        if not self._runs_elsewhere():
            return super().run_until_complete(future)

        async def wait() -> T:
            return await future

        return asyncio.run_coroutine_threadsafe(wait(), self).result()

    def close(self) -> None:
        if not self._runs_elsewhere():
            super().close()

    def _runs_elsewhere(self) -> bool:
        return self.is_running() and _loop_or_none(asyncio.get_running_loop) is not self
