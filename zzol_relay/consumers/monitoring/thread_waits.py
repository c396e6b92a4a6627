"""Finds out whether a cancelled handler was waiting for a thread. Only the text of its error depends on that."""

from __future__ import annotations

import asyncio
from traceback import walk_tb
from types import TracebackType
from typing import Any

_THREAD_MODULES = ("anyio.to_thread", "asgiref.sync")
"""These wait for a thread without the future of an executor."""


class ThreadWaits:
    """Create it just before the handler is cancelled. The cancellation reaches the futures of its subtasks too."""

    def __init__(self) -> None:
        awaited = [getattr(task, "_fut_waiter", None) for task in asyncio.all_tasks()]
        gathered = [child for future in awaited for child in getattr(future, "_children", ())]
        self._futures: list[Any] = [future for future in awaited + gathered if _is_of_executor(future)]

    def were_cancelled(self, traceback: TracebackType | None) -> bool:
        """``traceback`` is that of the handler's cancellation."""
        if any(future.cancelled() for future in self._futures):
            return True
        return any(frame.f_globals.get("__name__") in _THREAD_MODULES for frame, _ in walk_tb(traceback))


def _is_of_executor(future: object) -> bool:
    """``asyncio.wrap_future`` gives such a future a callback that forwards its cancellation."""
    callbacks = getattr(future, "_callbacks", None) or ()
    return any(getattr(callback, "__module__", None) == "asyncio.futures" for callback, _ in callbacks)
