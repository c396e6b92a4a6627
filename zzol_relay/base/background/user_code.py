"""Keep errors in the application's callbacks from ending the task that calls them.

``except Exception`` is not enough, because application code can also cause *stray cancellations*:

- It raises ``CancelledError`` when it reads or awaits a canceled future.
- Before Python 3.13, a ``TaskGroup`` with a failing child leaves the task's ``cancelling()`` count raised. On Python
  3.11.2, every later ``asyncio.timeout`` in that task then raises ``CancelledError`` instead of ``TimeoutError``.

A task cannot tell a stray cancellation from a real one, so it asks its *owner*: another task that runs no application
code, and that is also canceled at a shutdown or at the end of ``asyncio.run()``. In a task without an owner, every
cancellation request counts as real.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from zzol_relay.base.background.tasks import start_task

T = TypeVar("T")

CALLBACK_ERRORS = (Exception, asyncio.CancelledError)
"""Exceptions to catch around a synchronous callback. Real cancellations only arrive at an ``await``."""

_STRAY_MESSAGE = "the callback has waited for something that was cancelled"

_owners: dict[asyncio.Task[Any], Callable[[], bool]] = {}
"""For each task with an owner, a function that returns whether the owner wants the task to end."""
_uncancelled: set[asyncio.Task[Any]] = set()


@contextmanager
def owned(should_end: Callable[[], bool]) -> Iterator[None]:
    """Within this block, treat cancellations of the current task as real only if ``should_end()`` is true."""
    task = asyncio.current_task()
    assert task is not None
    _owners[task] = should_end
    try:
        yield
    finally:
        del _owners[task]
        _uncancelled.discard(task)


async def run_owned(work: Callable[[], Awaitable[T]]) -> T:
    """Run ``work`` in a child task that the current task owns.

    Canceling the caller cancels the child. If a stray cancellation ends the child, this raises ``RuntimeError``.
    """
    owner = asyncio.current_task()
    assert owner is not None
    earlier_requests = owner.cancelling()

    def should_end() -> bool:
        return owner.cancelling() > earlier_requests

    async def run() -> T:
        with owned(should_end):
            return await work()

    child = start_task(run(), name=owner.get_name())
    try:
        return await child
    except (KeyboardInterrupt, SystemExit) as error:
        if child.done() and not child.cancelled() and child.exception() is error:
            # It has already interrupted the event loop. Raising it again would abort the application's shutdown.
            raise asyncio.CancelledError from error
        raise
    except asyncio.CancelledError as error:
        if should_end():
            raise
        raise RuntimeError(_STRAY_MESSAGE) from error


def clear_stray_cancellations() -> bool:
    """Withdraw the current task's cancellation requests if they are stray. Return whether a real one remains."""
    task = asyncio.current_task()
    if task is None or not task.cancelling():
        return False
    should_end = _owners.get(task)
    if should_end is None or should_end():
        return True
    while task.cancelling():
        task.uncancel()
    _uncancelled.add(task)
    return False


def was_uncancelled() -> bool:
    """Return whether a request to cancel the current task has been withdrawn as stray.

    A long-lived task should then return, and let its owner replace it. The request may have come from a shutdown
    routine that cancels one task at a time and waits for each to end.
    """
    return bool(_uncancelled) and asyncio.current_task() in _uncancelled


def raise_if_cancelled() -> None:
    """Re-raise a real cancellation that application code has swallowed, as a failing ``TaskGroup`` does."""
    is_real = clear_stray_cancellations()
    if is_real:
        raise asyncio.CancelledError


async def absorb_stray_cancellations() -> None:
    """Like ``clear_stray_cancellations``, and keep the next ``await`` from raising one that is still to be delivered.

    Before Python 3.13, withdrawing the request of a task that has canceled itself doesn't prevent its delivery.
    """
    if not clear_stray_cancellations() and was_uncancelled():
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            raise_if_cancelled()


def raise_if_stray(error: asyncio.CancelledError, timeout: asyncio.Timeout | None = None) -> None:
    """Replace a stray cancellation with ``RuntimeError``, or with ``TimeoutError`` if ``timeout`` has expired."""
    is_real = clear_stray_cancellations()
    if is_real:
        return
    if timeout is not None and timeout.expired():
        raise TimeoutError from error
    raise RuntimeError(_STRAY_MESSAGE) from error


@contextmanager
def containing_cancellations(timeout: asyncio.Timeout | None = None) -> Iterator[None]:
    """Keep stray cancellations from escaping this block. If you pass ``timeout``, enter it inside the block."""
    try:
        yield
    except asyncio.CancelledError as error:
        raise_if_stray(error, timeout)
        raise
    except Exception:
        clear_stray_cancellations()
        raise
    # Don't move this to ``finally``: the garbage collector may close an abandoned coroutine outside its task.
    clear_stray_cancellations()


def call_contained(work: Callable[[], T]) -> T:
    """Call synchronous code, converting the exceptions that asyncio treats specially to ``RuntimeError``.

    ``StopIteration`` would leave a thread's future pending forever, and ``CancelledError`` would end the task.
    """
    try:
        return work()
    except (StopIteration, asyncio.CancelledError, concurrent.futures.CancelledError) as error:
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
