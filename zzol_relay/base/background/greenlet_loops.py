"""Event loops for threads that gevent or eventlet has turned into greenlets. Imported only by ``event_loop``.

asyncio tracks one running loop per native thread, and all greenlets share that thread. An ordinary background loop
would therefore appear to be running in every request, making ``asyncio.run()`` and async views fail. Our loop is
installed as the running loop only while its own greenlet is executing.

The loop can't run on a separate native thread instead, because handlers and listeners use the application's sockets,
and gevent binds each socket to one thread.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, NamedTuple, ParamSpec, TypeVar

import greenlet

from zzol_relay.base.private_access import require

P = ParamSpec("P")
T = TypeVar("T")

_running: dict[_GreenletLoop, int] = {}
"""Maps each running greenlet loop, oldest first, to its native thread ID."""
_switchers: dict[int, _Switcher] = {}
"""Switchers by native thread ID. A thread has a switcher only while at least one of its greenlets is isolated."""
_worker_loops: weakref.WeakKeyDictionary[object, asyncio.AbstractEventLoop] = weakref.WeakKeyDictionary()
"""Each worker greenlet's current loop, which a handler may have replaced with ``set_event_loop()``."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create a loop whose ``run_forever`` can be used as the target of a ``threading.Thread``."""
    require("Python", asyncio, "_set_running_loop", "_enter_task", "_leave_task")
    loop = _GreenletLoop()
    require("Python", loop, "_thread_id")
    return loop


def call_isolated(loop: asyncio.AbstractEventLoop, work: Callable[..., T], /, *args: Any) -> T:
    """Call application code from one of ``loop``'s worker threads.

    If the worker is a greenlet, its current loop defaults to the application's loop, or to a ``_WorkerLoop`` if there
    is none. The code can call ``asyncio.run()`` without affecting other greenlets, unless the application's loop is
    running.
    """
    if not isinstance(loop, _GreenletLoop):
        return work(*args)
    shared = loop.application_loop()
    if shared is not None and shared is _loop_or_none(asyncio.get_running_loop):
        return work(*args)
    worker = greenlet.getcurrent()
    own = _worker_loops.get(worker)
    if own is None or own.is_closed():
        own = _WorkerLoop(loop)
    isolation = _WorkerIsolation()
    isolation.enter()
    try:
        was_set_by_handler = not isinstance(own, _WorkerLoop)
        isolation.set_current_loop(own if was_set_by_handler or shared is None else shared)
        return work(*args)
    finally:
        current = _loop_or_none(asyncio.get_event_loop)
        _worker_loops[worker] = own if current is None or current is shared else current
        isolation.leave()
        for used in (own, _worker_loops[worker]):
            if isinstance(used, _WorkerLoop):
                used.forward_held()


def call_with_loop(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call ``work``, which needs a running loop. A greenlet that has none borrows its thread's background loop."""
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
        # Wake the loop, which may be waiting for I/O.
        loops[0].call_soon_threadsafe(lambda: None)


def _runs_a_loop() -> bool:
    """Return whether the calling greenlet is itself running a loop.

    ``get_running_loop()`` isn't enough, because an async view's loop appears to be running in all other greenlets too.
    """
    loop = _loop_or_none(asyncio.get_running_loop)
    caller = threading.get_ident()
    return loop is not None and getattr(loop, "_thread_id", caller) == caller


def _loop_or_none(get_loop: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop | None:
    try:
        return get_loop()
    except RuntimeError:
        return None


def _shared_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running loop, or else the current loop if all greenlets share it.

    The lookup runs in a new greenlet because, in the main greenlet, ``get_event_loop()`` could create a loop.
    """
    loop: asyncio.AbstractEventLoop | None = greenlet.greenlet(_loop_or_none).switch(asyncio.get_event_loop)
    return loop


def _runs_in_main_greenlet(loop: asyncio.AbstractEventLoop) -> bool:
    main = greenlet.getcurrent()
    while main.parent is not None:
        main = main.parent
    # _thread_id comes from the patched get_ident(), which returns the greenlet's id().
    return getattr(loop, "_thread_id", None) == id(main)


class _ThreadState(NamedTuple):
    """The state that asyncio keeps per native thread. Since Python 3.14, this includes the current task."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    generator_hooks: tuple[Any, Any] = (None, None)


def _swap_thread_state(new: _ThreadState) -> _ThreadState:
    """Install ``new`` and return the previous state, using the functions asyncio exports for third-party loops."""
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


class _CurrentLoop(NamedTuple):
    """A saved ``set_event_loop()`` state.

    Before Python 3.14, ``get_event_loop()`` creates a loop in the main thread unless ``set_event_loop()`` has been
    called, even with None. ``was_set`` records whether it has.
    """

    loop: asyncio.AbstractEventLoop | None = None
    was_set: bool = True


def _swap_current_loop(new: _CurrentLoop) -> _CurrentLoop:
    local: Any = getattr(asyncio.get_event_loop_policy(), "_local", None) if sys.version_info < (3, 14) else None
    previous = _CurrentLoop(_loop_or_none(asyncio.get_event_loop), getattr(local, "_set_called", True))
    asyncio.set_event_loop(new.loop)
    if not new.was_set and local is not None:
        local._set_called = False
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
        """Toggle between this isolation's state and the thread's shared state."""
        # Greenlets survive a fork, but the parent's loop must not become the running loop of the child.
        if os.getpid() == self._pid:
            self._swap()

    def _swap(self) -> None:
        self._saved = _swap_thread_state(self._saved)


class _WorkerIsolation(_Isolation):
    """An isolation that also covers the current loop, which ``get_event_loop()`` returns when no loop is running.

    All greenlets share the current loop if asyncio was imported before monkey patching. Otherwise each greenlet already
    has its own.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_current_shared = False
        self._saved_current = _CurrentLoop()

    def set_current_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._saved_current = _swap_current_loop(_CurrentLoop(loop))
        self._is_current_shared = _shared_loop() is loop

    def _swap(self) -> None:
        if not self._is_current_shared:
            super()._swap()
            return
        # Clear the running loop first, or get_event_loop() would return it instead of the current loop.
        state = _swap_thread_state(_ThreadState())
        self._saved_current = _swap_current_loop(self._saved_current)
        _swap_thread_state(self._saved)
        self._saved = state


class _Switcher:
    """Swaps a native thread's asyncio state on each greenlet switch, such as when a listener writes to a socket."""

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
            # Trace functions form a stack. If a profiler has installed one on top of ours, a later call removes ours.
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
        """Return the isolation that applies to a greenlet, if any.

        Child greenlets, such as SQLAlchemy's, inherit their parent's isolation. Nothing is inherited from the main
        greenlet, because it is the ancestor of all others.
        """
        while target not in self._isolations:
            target = target.parent
            if target is None or target.parent is None:
                return None
        return self._isolations[target][-1]


class _Trace(NamedTuple):
    """A ``greenlet.settrace()`` callback that notifies the switcher and then calls the previous callback."""

    switcher: _Switcher
    previous: Callable[[Any, Any], object] | None

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        _, target = greenlets
        self.switcher.activate(target)
        if self.previous is not None:
            self.previous(event, greenlets)


class _GreenletLoop(asyncio.SelectorEventLoop):
    """An event loop that only appears to be running in its own greenlet.

    It leaves its isolation while waiting for I/O, so that an idle loop doesn't trace the application's switches.
    """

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
        self._application_loop = _shared_loop()

    def application_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop that the application's greenlets share, if any. Its clients and locks may be bound to it.

        A new loop running outside the main greenlet is ignored, because it may be an async view's short-lived loop.
        """
        loop = _shared_loop()
        if loop is None or not loop.is_running() or _runs_in_main_greenlet(loop):
            self._application_loop = loop
        known = self._application_loop
        if known is None or known.is_closed() or isinstance(known, _GreenletLoop | _WorkerLoop):
            return None
        return known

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


class _WorkerLoop(asyncio.SelectorEventLoop):
    """The loop that ``get_event_loop()`` returns in a handler.

    A handler may run this loop itself, or assume that it is already running elsewhere. To support both, thread-safe
    calls are forwarded to the relay's loop while this loop is idle. Until this loop first runs, other callbacks and
    tasks are held, and are forwarded only if the handler returns without running it.
    """

    def __init__(self, relay_loop: asyncio.AbstractEventLoop) -> None:
        self._files = selectors.DefaultSelector()
        super().__init__(self._files)
        self._relay_loop = relay_loop
        self._worker = threading.get_ident()
        self._has_run = False
        self._held: list[Callable[[asyncio.AbstractEventLoop], object]] = []

    def run_forever(self) -> None:
        self._has_run = True
        for schedule in self._held:
            schedule(self)
        self._held.clear()
        try:
            super().run_forever()
        finally:
            if not self.is_running():
                self._stop_watching()

    def forward_held(self) -> None:
        held, self._held = self._held, []
        for schedule in held:
            self._forward(schedule)

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        if self.is_running() or self.is_closed() or not self._relay_loop.is_running():
            return super().call_soon_threadsafe(callback, *args, context=context)
        return self._relay_loop.call_soon_threadsafe(callback, *args, context=context)

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        if self._has_run:
            return super().call_soon(callback, *args, context=context)
        context = copy_context() if context is None else context
        handle = asyncio.Handle(callback, args, self)
        self._hold(lambda loop: loop.call_soon(self._call, handle, context.run, (callback, *args)))
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:  # type: ignore[override]
        if self._has_run:
            return super().call_at(when, callback, *args, context=context)
        context = copy_context() if context is None else context
        handle = asyncio.TimerHandle(when, callback, args, self)
        self._hold(lambda loop: loop.call_at(when, self._call, handle, context.run, (callback, *args)))
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        if _loop_or_none(asyncio.get_running_loop) is self._relay_loop:
            return self._relay_loop.create_task(coro, **options)
        return super().create_task(coro if self._has_run else self._run_or_forward(coro), **options)

    def close(self) -> None:
        super().close()
        self._held.clear()
        if threading.get_ident() == self._worker and _loop_or_none(asyncio.get_event_loop) is self:
            asyncio.set_event_loop(_WorkerLoop(self._relay_loop))

    def __del__(self) -> None:
        # Close here rather than when the worker exits, because the application may still be using the loop.
        if not self.is_running():
            super().close()

    def _stop_watching(self) -> None:
        """Re-register all files to drop gevent's watchers, which would keep an idle loop from being collected.

        gevent doesn't watch a file again until the next ``select``.
        """
        for key in list(self._files.get_map().values()):
            self._files.unregister(key.fileobj)
            self._files.register(key.fileobj, key.events, key.data)

    async def _run_or_forward(self, coro: Any) -> Any:
        if self.is_running():
            return await coro
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coro, self._relay_loop), loop=self)

    def _hold(self, schedule: Callable[[asyncio.AbstractEventLoop], object]) -> None:
        if threading.get_ident() == self._worker:
            self._held.append(schedule)
        else:
            self._forward(schedule)

    def _forward(self, schedule: Callable[[asyncio.AbstractEventLoop], object]) -> None:
        if self._relay_loop.is_running():
            self._relay_loop.call_soon_threadsafe(schedule, self._relay_loop)
        else:
            self._held.append(schedule)

    def _call(self, handle: asyncio.Handle, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        if handle.cancelled():
            return
        if asyncio.get_running_loop() is self:
            callback(*args)
        elif self.is_running():
            # The callback was forwarded just before this loop first ran, so hand it back.
            super().call_soon_threadsafe(callback, *args)
        else:
            # A task can take a step only while its own loop is the running one.
            isolation = _Isolation(self)
            isolation.enter()
            try:
                callback(*args)
            finally:
                isolation.leave()
