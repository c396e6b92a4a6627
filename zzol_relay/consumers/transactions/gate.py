"""Decide who may use a consumer's transaction, and when. This module knows nothing about SQL.

The task or thread that runs the transaction is the gate's *owner*. It also runs the handlers, so it can never collide
with the relay, and passes without any bookkeeping. Every other task or thread is a *guest*:

| The gate is | While | A guest |
|---|---|---|
| open | a handler or its ``before_commit`` listeners run | passes |
| flushing | the relay flushes the handler's changes | passes, unless a handler started it |
| closed | the relay runs its own statements, commits or rolls back | waits |
| retired | the relay has closed the session | passes, one at a time |

The handlers of a batch share one session, so the session doesn't show which of them a guest works for. A task does
show which handler started it, because it inherits a context variable. A plain thread inherits nothing, and counts as a
guest of whichever handler is running.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import enum
import functools
import threading
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TypeVar

from greenlet import getcurrent

from zzol_relay.base.database.sqlalchemy_versions import await_

T = TypeVar("T")

_GRACE_SECONDS = 1.0
"""How long the guests of a successful handler may go on sending one statement after another."""
_NOBODY = object()


class StillInUseError(Exception):
    """A handler has returned, but one of its guests is still using the transaction."""


class State(enum.Enum):
    OPEN = enum.auto()
    FLUSHING = enum.auto()
    CLOSED = enum.auto()
    RETIRED = enum.auto()


@dataclasses.dataclass(eq=False, slots=True, weakref_slot=True)
class _Call:
    """One handler call. It doesn't refer to its gate, because a task that the handler starts may keep it for ever."""

    gate_id: object
    owner: object
    borrowed: set[object]
    """The retired sessions that the handler itself has used."""


_started_by: ContextVar[object] = ContextVar("zzol_relay_handler_call", default=None)
"""The ``_Call`` that is running in this context, or that started its task. See also ``Gate.admit_own_tasks``."""


class Gate:
    """The gate of one transaction. The owner must create it. No wait lasts longer than ``max_wait`` seconds.

    Attributes:
        caller: Returns the current task or thread.
        has_leftovers: Whether a guest has outlived its handler. No further handler may then share the transaction.
        borrowed: The retired sessions of earlier transactions that this one's handlers have used.
    """

    def __init__(self, *, is_async: bool, max_wait: float) -> None:
        self.caller: Callable[[], object] = getcurrent
        if is_async:
            self.caller = functools.partial(asyncio.current_task, asyncio.get_running_loop())
        self.owner = self.caller()
        self.is_async = is_async
        self.state = State.CLOSED
        self.has_leftovers = False
        self.borrowed: set[Any] = set()
        self.max_wait = max_wait
        self._id = object()
        self._latest_call: Callable[[], _Call | None] = lambda: None
        self._lock = threading.Lock()
        self._inside: list[object] = []
        """The guests that are using the transaction. A guest appears once for each nested operation."""
        self._tasks: set[asyncio.Task[object]] = set()
        """The guests that the running handler has started."""
        self._change: concurrent.futures.Future[None] | None = None

    # For the owner

    def call(self, handler: Callable[[T], object], event: T) -> object:
        """Open the gate and call the handler. If it succeeds, give its guests a moment to finish."""
        outer = _started_by.get()
        call = _Call(self._id, self.owner, self.borrowed)
        self._latest_call = weakref.ref(call)
        _started_by.set(call)
        del call
        self.open()
        try:
            result = handler(event)
        finally:
            _started_by.set(outer)
        # Only a copy of the context can still refer to the call. It may belong to a task that hasn't had a turn yet.
        if self.is_async and self._latest_call() is not None:
            await_(asyncio.sleep(0))
        self.begin_flush()
        return result

    def open(self) -> None:
        with self._lock:
            self.state = State.OPEN
            if self._change is not None:
                self._notify()

    def begin_flush(self) -> None:
        if self._inside:
            self.has_leftovers = True
            if not self._wait_until(self._is_empty, _GRACE_SECONDS) and not self.close(waits=True):
                raise StillInUseError
        self.state = State.FLUSHING

    def close(self, *, waits: bool) -> bool:
        """Close the gate, and optionally wait for the operations in progress. Return whether they have all ended."""
        with self._lock:
            was_closed = self.state is State.CLOSED
            self.state = State.CLOSED
        if self._tasks:
            self.has_leftovers |= not all(task.done() for task in self._tasks)
            self._tasks.clear()
        if not self._inside:
            return True
        self.has_leftovers = True
        return waits and not was_closed and self._wait_until(self._is_empty, self.max_wait)

    def admit_own_tasks(self) -> None:
        """Admit the tasks that the owner starts from now on. ``AsyncSession`` starts one to close itself."""
        _started_by.set(self._id)

    def retire(self) -> None:
        if _started_by.get() is self._id:
            _started_by.set(None)
        with self._lock:
            # The owner goes on to other transactions, whose handlers may have kept this session.
            self.owner = _NOBODY
            self.state = State.RETIRED
            # Anyone who is still inside is stuck on a connection that has been discarded.
            self._inside.clear()
            self._notify()

    # For guests

    def enter(self, guest: object, *, waits: bool) -> bool:
        """Admit the calling guest, which must later call ``leave``. Return False if it's refused."""
        admit = functools.partial(self._admit, guest)
        return self._wait_until(admit, self.max_wait if waits else 0.0)

    def leave(self, guest: object) -> None:
        with self._lock:
            if guest in self._inside:
                self._inside.remove(guest)
            self._notify()

    def is_outermost(self, guest: object) -> bool:
        """Return whether the guest's current operation isn't part of another, as a statement is part of a flush."""
        return self._inside.count(guest) == 1

    def is_from_earlier_handler(self) -> bool:
        """Return whether the calling guest was started by an earlier handler of this transaction."""
        call = _started_by.get()
        return isinstance(call, _Call) and call.gate_id is self._id and call is not self._latest_call()

    def other_handler(self) -> _Call | None:
        """Return the call if the calling guest is itself a handler, which is running in another transaction."""
        call = _started_by.get()
        return call if isinstance(call, _Call) and call.owner is self.caller() else None

    def _admit(self, guest: object) -> bool:
        call = _started_by.get()
        if guest in self._inside or call is self._id:
            is_admitted = True
        elif self.state is State.RETIRED:
            # All the handlers of a batch may have left a guest, and a session doesn't support concurrent use.
            is_admitted = not self._inside
        elif self.state is State.FLUSHING:
            is_admitted = not (isinstance(call, _Call) and call.gate_id is self._id)
        else:
            is_admitted = self.state is State.OPEN
        if not is_admitted:
            self.has_leftovers = True
            return False
        self._inside.append(guest)
        if isinstance(guest, asyncio.Task) and call is not None and call is self._latest_call():
            self._tasks.add(guest)
        return True

    # Waiting

    def _is_empty(self) -> bool:
        return not self._inside

    def _wait_until(self, is_done: Callable[[], bool], seconds: float) -> bool:
        """Call ``is_done`` under the lock after each change. Return False if the time runs out."""
        deadline = time.monotonic() + seconds
        while True:
            with self._lock:
                if is_done():
                    return True
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    return False
                if self._change is None:
                    self._change = concurrent.futures.Future()
                change = self._change
            if self.is_async:
                await_(asyncio.wait([asyncio.wrap_future(change)], timeout=remaining))
            else:
                concurrent.futures.wait([change], timeout=remaining)

    def _notify(self) -> None:
        if self._change is not None:
            self._change.set_result(None)
            self._change = None
