"""Calls from other threads to objects that belong to an event loop: they are passed to the loop, or refused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

_MAX_PENDING_CALLS = 10_000


class OwnerLoop:
    """The event loop that runs while this object is created. If none does, every caller counts as being on it."""

    __slots__ = ("_loop", "_pending")

    def __init__(self) -> None:
        self._loop = _running_loop()
        # One item per call. Unlike an integer, a list counts atomically.
        self._pending: list[None] = []

    def hand_over(self, work: Callable[..., object], /, *args: Any) -> bool:
        """Queue ``work`` on the loop and return True, unless the caller is on the loop and can do it itself.

        Calls keep their order. A closed loop drops them. Raises ``RuntimeError`` if too many are pending.
        """
        loop = self._loop
        if loop is None or loop is _running_loop():
            return False
        if loop.is_closed():
            return True
        if len(self._pending) >= _MAX_PENDING_CALLS:
            raise RuntimeError(
                f"{_MAX_PENDING_CALLS} calls from other threads wait for the event loop already; nothing was changed."
                " Call less often, or find what blocks the loop"
            )
        self._pending.append(None)
        loop.call_soon_threadsafe(self._run, work, args)
        return True

    def _run(self, work: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._pending.pop()
        work(*args)


def require_loop(method: str) -> None:
    """Raise ``RuntimeError`` unless an event loop runs in this thread."""
    if _running_loop() is None:
        raise no_loop_error(method, "pass it to loop.call_soon_threadsafe()")


def no_loop_error(method: str, remedy: str) -> RuntimeError:
    return RuntimeError(
        f"no running event loop in this thread, so {method} has changed nothing; call it in an async def, or {remedy}"
    )


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
