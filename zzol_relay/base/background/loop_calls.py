"""Forward or reject calls that other threads make to objects owned by an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

_MAX_PENDING_CALLS = 10_000


class OwnerLoop:
    """Forwards calls to the event loop that was running when this object was created.

    If no loop was running, every caller is treated as already being on the loop.
    """

    __slots__ = ("_loop", "_pending")

    def __init__(self) -> None:
        self._loop = running_loop()
        # A counter, with one item per call. Unlike += on an integer, append() and pop() are atomic.
        self._pending: list[None] = []

    def hand_over(self, work: Callable[..., object], /, *args: Any) -> bool:
        """Queue ``work`` on the loop and return True, or return False if the caller is on the loop and should run it.

        Queued calls run in order, or are dropped if the loop is closed. Raises ``RuntimeError`` if too many are
        pending.
        """
        loop = self._loop
        if loop is None or loop is running_loop():
            return False
        if loop.is_closed():
            return True
        if len(self._pending) >= _MAX_PENDING_CALLS:
            raise RuntimeError(
                f"{_MAX_PENDING_CALLS} calls from other threads are already waiting for the event loop; nothing was"
                " changed. Call less often, or find what blocks the loop"
            )
        self._pending.append(None)
        loop.call_soon_threadsafe(self._run, work, args)
        return True

    def _run(self, work: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._pending.pop()
        work(*args)


def require_loop(method: str) -> None:
    """Raise ``RuntimeError`` unless an event loop runs in this thread."""
    if running_loop() is None:
        raise no_loop_error(method, "pass it to loop.call_soon_threadsafe()")


def no_loop_error(method: str, remedy: str) -> RuntimeError:
    return RuntimeError(
        f"no running event loop in this thread, so {method} has changed nothing; call it in an async def, or {remedy}"
    )


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return this thread's running event loop, if any. A forked child has none until it runs one itself."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
