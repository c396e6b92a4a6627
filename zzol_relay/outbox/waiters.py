"""How a commit waits for the dispatcher: in its thread, or in its task without blocking the event loop."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Iterable
from contextlib import suppress
from typing import TypeAlias

from sqlalchemy.util.concurrency import in_greenlet

from zzol_relay.base.database.sqlalchemy_versions import await_

Waiter: TypeAlias = "queue.SimpleQueue[None] | asyncio.Future[None]"
"""A thread waits on a queue, because that has no lock. If the handler of a signal raised while the thread held one, the
dispatcher would wait for it for ever."""


def new_waiter() -> Waiter:
    is_async_session = in_greenlet()
    return asyncio.get_running_loop().create_future() if is_async_session else queue.SimpleQueue()


def wait(waiter: Waiter, seconds: float) -> None:
    """Returns when it is woken, or after ``seconds``."""
    if isinstance(waiter, queue.SimpleQueue):
        with suppress(queue.Empty):
            waiter.get(timeout=seconds)
        return
    timer = waiter.get_loop().call_later(seconds, _end, [waiter])
    try:
        await_(waiter)
    finally:
        timer.cancel()


def wake(waiters: Iterable[Waiter]) -> None:
    """Thread-safe. An event loop is woken once for all of its waiters."""
    by_loop: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
    for waiter in waiters:
        if isinstance(waiter, queue.SimpleQueue):
            waiter.put(None)
        else:
            by_loop.setdefault(waiter.get_loop(), []).append(waiter)
    for loop, futures in by_loop.items():
        # The loop may have been closed, after its commits had stopped waiting.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(_end, futures)


def _end(futures: Iterable[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
