"""The event loops for threads that gevent or eventlet has made greenlets. Only ``event_loop`` imports this module.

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
import weakref
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, NamedTuple, ParamSpec, TypeVar

import greenlet  # type: ignore[import-untyped]

from zzol_relay.base.private_access import require

P = ParamSpec("P")
T = TypeVar("T")

_running: dict[_GreenletLoop, int] = {}
"""The running greenlet loops, oldest first, with the ids of their native threads."""
_switchers: dict[int, _Switcher] = {}
"""By the id of the native thread, while one of its greenlets is isolated."""
_worker_loops: weakref.WeakKeyDictionary[object, asyncio.AbstractEventLoop] = weakref.WeakKeyDictionary()
"""The current loop of each worker greenlet. It may be one that a handler has set."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A loop whose ``run_forever`` is the target of a ``threading.Thread``."""
    require("Python", asyncio, "_set_running_loop", "_enter_task", "_leave_task")
    loop = _GreenletLoop()
    require("Python", loop, "_thread_id")
    return loop


def call_beside_loop(loop: asyncio.AbstractEventLoop, work: Callable[..., T], /, *args: Any) -> T:
    """Call the application's code on a worker thread of ``loop``.

    If that is a greenlet, it gets the application's loop, or else a ``_WorkerLoop``. Unless the application's loop
    runs, ``asyncio.run()`` works beside other greenlets.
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


def _loop_of_all_greenlets() -> asyncio.AbstractEventLoop | None:
    """The running loop, or the current one if greenlets share it. Unlike the main greenlet, a new one creates none."""
    loop: asyncio.AbstractEventLoop | None = greenlet.greenlet(_loop_or_none).switch(asyncio.get_event_loop)
    return loop


def _runs_in_main_greenlet(loop: asyncio.AbstractEventLoop) -> bool:
    main = greenlet.getcurrent()
    while main.parent is not None:
        main = main.parent
    # The patched get_ident() returns the id of the greenlet.
    return getattr(loop, "_thread_id", None) == id(main)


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


class _CurrentLoop(NamedTuple):
    """Before Python 3.14, ``get_event_loop()`` creates the main thread's loop, unless one ``was_set``, even None."""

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
        self._saved_current = _CurrentLoop()

    def set_current_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._saved_current = _swap_current_loop(_CurrentLoop(loop))
        self._is_current_shared = _loop_of_all_greenlets() is loop

    def _swap(self) -> None:
        if not self._is_current_shared:
            super()._swap()
            return
        # A running loop would hide the current one.
        state = _swap_thread_state(_ThreadState())
        self._saved_current = _swap_current_loop(self._saved_current)
        _swap_thread_state(self._saved)
        self._saved = state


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
        self._application_loop = _loop_of_all_greenlets()

    def application_loop(self) -> asyncio.AbstractEventLoop | None:
        """The loop that the application shares with its greenlets. Its clients and locks may be bound to that one.

        A new loop that runs outside the main greenlet does not count. It may be an async view's, which ends soon.
        """
        loop = _loop_of_all_greenlets()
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
    """What ``get_event_loop()`` returns in a handler, which may run it, or expect that it runs elsewhere.

    While it is idle, thread-safe calls go to the relay's loop. Until its first run, other callbacks and tasks do so
    too, but only when the handler has returned without running it.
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
        # Not at the end of the worker, because the application may have kept the loop.
        if not self.is_running():
            super().close()

    def _stop_watching(self) -> None:
        """gevent watches a file from its first ``select`` on, which would keep an idle loop from being collected."""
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
            # It was forwarded just before the first run.
            super().call_soon_threadsafe(callback, *args)
        else:
            # A task can take a step only while its own loop is the running one.
            isolation = _Isolation(self)
            isolation.enter()
            try:
                callback(*args)
            finally:
                isolation.leave()
