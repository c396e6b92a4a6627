"""Report long-lived tasks and threads that end while their owner still needs them.

This is the last line of defense: loops retry ordinary errors themselves (see ``loops``). An unexpected end is logged,
and the process fails its liveness probe until the owner is stopped. Tasks that are canceled because their event loop
shuts down are not reported.
"""

from __future__ import annotations

import asyncio
import functools
import threading
import traceback
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.health")

_SHUTDOWN_GRACE_SECONDS = 1.0
"""Delay before reporting a canceled task, since an application's shutdown coroutine may cancel all tasks."""


class _Ended(NamedTuple):
    name: str
    event_loop: asyncio.AbstractEventLoop | None


class Supervisor:
    """Creates and monitors a relay's long-lived tasks and threads.

    For each one, the owner supplies ``is_needed``, a thread-safe function that returns False once shutdown has begun.
    """

    def __init__(self) -> None:
        self._ended: dict[Callable[[], bool], _Ended] = {}

    def start_task(
        self, work: Coroutine[Any, Any, None], *, name: str, is_needed: Callable[[asyncio.Task[None]], bool]
    ) -> asyncio.Task[None]:
        """Run ``work`` in a new task. The caller must keep a reference to the task."""
        task = start_task(work, name=name)
        self.watch(task, is_needed=is_needed)
        return task

    def watch(self, task: asyncio.Task[None], *, is_needed: Callable[[asyncio.Task[None]], bool]) -> None:
        """Supervise a task that is already running."""
        name = task.get_name()
        event_loop = task.get_loop()
        cancel = task.cancel
        is_shutting_down = False

        def note_and_cancel(*args: Any, **kwargs: Any) -> bool:
            # asyncio has no shutdown hook, but runners such as asyncio.run() cancel the remaining tasks while the loop
            # is stopped. They then run it again for as long as the application's tasks and threads need to finish.
            nonlocal is_shutting_down
            if not event_loop.is_running():
                is_shutting_down = True
            return cancel(*args, **kwargs)

        def is_missed() -> bool:
            return not event_loop.is_closed() and is_needed(task)

        def on_done(task: asyncio.Task[None]) -> None:
            del task.cancel  # Break the reference cycle.
            if not is_needed(task):
                return
            if not task.cancelled():
                self._report(name, functools.partial(is_needed, task), task.exception(), event_loop)
            elif not is_shutting_down:
                error = asyncio.CancelledError()
                event_loop.call_later(_SHUTDOWN_GRACE_SECONDS, self._report, name, is_missed, error, event_loop)

        task.cancel = note_and_cancel  # type: ignore[method-assign]
        task.add_done_callback(on_done)

    def new_thread(self, work: Callable[[], object], *, name: str, is_needed: Callable[[], bool]) -> threading.Thread:
        """Return a daemon thread that runs ``work``. The caller starts it."""

        def run() -> None:
            try:
                work()
            except BaseException as error:
                self._report(name, is_needed, error)
                raise
            self._report(name, is_needed, None)

        return threading.Thread(target=run, name=name, daemon=True)

    def ended(self) -> list[str]:
        """Return the names of the tasks and threads that have ended but are still needed. Thread-safe."""
        names = set()
        for is_needed, ended in self._ended.copy().items():
            if is_needed():
                names.add(ended.name)
            else:
                self._ended.pop(is_needed, None)
        return sorted(names)

    def forget_stopped_loops(self) -> None:
        """Forget the ended tasks of event loops that no longer run, whose owners may never be stopped. Thread-safe."""
        for is_needed, ended in self._ended.copy().items():
            if ended.event_loop is not None and not ended.event_loop.is_running():
                self._ended.pop(is_needed, None)

    def forget_all(self) -> None:
        """Forget every ended task and thread. Call this in a forked child, which isn't affected by them."""
        self._ended = {}

    def _report(
        self,
        name: str,
        is_needed: Callable[[], bool],
        error: BaseException | None,
        event_loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        if not is_needed():
            return
        loop = name.removeprefix("zzol-relay-")
        fields = {"loop": loop}
        if error is not None:
            # Omit the error's message, which may quote a payload.
            fields["error"] = type(error).__name__
            fields["frames"] = "".join(traceback.format_tb(error.__traceback__))
        _log.error("a background loop has ended unexpectedly; restart this process", extra=fields)
        self._ended[is_needed] = _Ended(loop, event_loop)
