"""Collect the errors of the tasks, callbacks and threads that a test script starts.

No turn receives these errors. asyncio would log them, but a player process disables logging.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
import traceback
from collections.abc import Callable
from typing import Any

from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.game.shared import UnansweredError, is_refusal
from zzol_relay.loadtest.game.turn_tasks import TurnEnding, create_task, turn_of
from zzol_relay.loadtest.meter import Meter

_EXPECTED = (RefusedError, ConnectionError, TimeoutError)
"""The exceptions that would end only a turn if they escaped from ``play``."""
_OWN_PACKAGES = ("centrifuge", "websockets", "zzol_relay.loadtest", "zzol_relay.base")
"""The code that runs the load test's own tasks, whose failures the report already counts."""


class BackgroundErrors:
    """Reports background errors like errors in ``play``. ``on_bug`` receives those that must fail the run."""

    def __init__(self, script: Script, meter: Meter, on_bug: Callable[[BaseException], None]) -> None:
        self._script = script
        self._meter = meter
        self._on_bug = on_bug
        self._loop = asyncio.get_running_loop()
        self._is_load_over = False

    def install(self) -> None:
        self._loop.set_exception_handler(self._on_loop_error)
        self._loop.set_task_factory(create_task)
        threading.excepthook = self._on_thread_error

    def end_load(self) -> None:
        """Report the errors so far, and ignore expected ones from now on: a task may wait for moves that never come."""
        self.report_unretrieved()
        self._is_load_over = True

    def report_unretrieved(self) -> None:
        """Report the failed tasks and futures whose exception the script hasn't retrieved.

        asyncio reports these only when it deletes them, which never happens if the script keeps a reference. Don't call
        this during the load, when the script may still await them.
        """
        # get_objects() omits frozen objects, which include the tasks that were started in join().
        gc.unfreeze()
        futures = [each for each in gc.get_objects() if issubclass(type(each), asyncio.Future)]
        gc.freeze()
        for future in futures:
            # No public API tells whether an exception was retrieved. Without the flag, we see only deleted tasks.
            if getattr(future, "_log_traceback", False):
                self._report(future.exception(), turn_of(future))

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self._report_soon(context.get("exception"), turn_of(context.get("future")))

    def _on_thread_error(self, arguments: threading.ExceptHookArgs) -> None:
        threading.__excepthook__(arguments)
        # Python treats sys.exit() as a normal end of a thread.
        if not isinstance(arguments.exc_value, SystemExit):
            self._report_soon(arguments.exc_value, TurnEnding())

    def _report_soon(self, error: BaseException | None, turn: TurnEnding) -> None:
        """Report from the loop, because the caller may be another thread, or the garbage collector in any code."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._report, error, turn)

    def _report(self, error: BaseException | None, turn: TurnEnding) -> None:
        if error is None or isinstance(error, asyncio.CancelledError):
            return
        if turn.was_canceled:
            # The test canceled the turn when the load ended, so the turn had no chance to await its tasks.
            return
        if _is_internal(error) and not self._script.has_caused(error):
            return
        while isinstance(error, BaseExceptionGroup):
            bugs = error.split(_EXPECTED)[1]
            error = (bugs or error).exceptions[0]
        if not isinstance(error, _EXPECTED):
            self._on_bug(error)
        elif not self._is_load_over:
            text = f"{self._script.location(error)}, in the background: {str(error) or type(error).__name__}"
            self._meter.record_error(text, is_refusal=is_refusal(error))
            if turn.was_refused and isinstance(error, UnansweredError):
                # The event of a refused move never comes.
                return
            # Player has already counted the errors of inputs.
            self._meter.counts["errors"] += isinstance(error, TimeoutError)


def _is_internal(error: BaseException) -> bool:
    """Return whether the error comes from the load test or from the libraries that its connections use."""
    if error.__traceback__ is None:
        # The libraries also set errors on their futures without raising them, so only the type shows the origin.
        return isinstance(error, OSError) or _is_in(type(error).__module__, (*_OWN_PACKAGES, "aiohttp"))
    frames = traceback.walk_tb(error.__traceback__)
    return any(_is_in(frame.f_globals.get("__name__", ""), _OWN_PACKAGES) for frame, _ in frames)


def _is_in(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)
