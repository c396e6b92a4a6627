"""Tell whether the event loop that an object was started on can still run the object's tasks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any

from zzol_relay.base.background.loop_calls import running_loop
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay")

_MAX_WAIT_SECONDS = 20.0
"""How long to wait for work on another thread's loop. That loop may have stopped, or be waiting for the caller."""


class LoopOrigin:
    """The running event loop and the process, as they were when this object was created."""

    __slots__ = ("_pid", "loop")

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the loop belongs to a parent process. In a forked child, it still appears to be running."""
        return self._pid != os.getpid()

    @property
    def is_resumable(self) -> bool:
        """Whether a parent process forked between two runs of the loop, as a daemon does when it detaches."""
        return self.is_inherited and not self.loop.is_running() and not self.loop.is_closed()

    @property
    def is_gone(self) -> bool:
        """Whether the loop has closed, or belongs to a parent process and hasn't been resumed by the caller."""
        return self.loop.is_closed() or (self.is_inherited and self.loop is not running_loop())

    @property
    def runs_in_another_thread(self) -> bool:
        """Whether the loop is running in this process, but isn't the caller's loop."""
        return self.loop is not asyncio.get_running_loop() and self.loop.is_running() and not self.is_inherited

    async def run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``work`` on the loop, and wait for it on the caller's loop. If the wait ends, the work stays queued."""
        outcome = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(), self.loop))
        await asyncio.wait([outcome], timeout=_MAX_WAIT_SECONDS)
        if outcome.done():
            outcome.result()
            return
        _log.warning(
            "a hub or projection has not stopped yet, because its event loop in another thread is blocked or busy;"
            " stop it on that loop instead"
        )

    def check_repeated_start(self, subject: str) -> None:
        """Log an attempt to start ``subject`` while it's marked as running on a loop other than the caller's.

        This doesn't raise, because a test suite or a forked job may start its application without needing any events.
        """
        about = {"reader": subject}
        if self.is_inherited and self.is_gone:
            _log.error(
                "a hub or projection was running when the process forked, so it receives no events here; start it only"
                " after the fork",
                extra=about,
            )
        elif self.loop.is_closed():
            _log.error(
                "a hub or projection was left running on an event loop that has closed, so it receives no events; stop"
                " it before its loop ends, or create a new one",
                extra=about,
            )
        elif self.runs_in_another_thread:
            _log.warning(
                "a hub or projection already runs on another event loop; use it only there, or make one relay per loop",
                extra=about,
            )
