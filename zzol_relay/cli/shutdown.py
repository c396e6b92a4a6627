"""Run a worker command until it has to stop, and make sure that its process then exits in time."""

from __future__ import annotations

import gc
import os
import threading
from collections.abc import Callable, Sequence

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.executors import are_calls_running
from zzol_relay.base.errors import RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.base.signals import StopReasons, end_on_next_signal, wait_for_duplicates
from zzol_relay.cli.failures import Exit

_log = get_logger("zzol_relay.cli")

_EXIT_GRACE_SECONDS = 1.5
_YOUNG_OBJECTS = 10_000
"""How many new objects start a collection. A page of events makes several thousand, which soon go by themselves."""


class Restart(SystemExit):
    """Stops the command gracefully. The process exits with this code even if the stop takes too long."""

    code: int


def run_until_stopped(
    relays: Sequence[Relay],
    start: Callable[[], object],
    stop: Callable[[], object],
    *,
    stop_within: float | None = None,
    watch: Callable[[], object] | None = None,
    is_program: bool = True,
    survives_errors: bool = False,
) -> None:
    """Call ``start``, and call ``stop`` after SIGTERM, SIGINT or an error, which is then raised.

    ``watch`` runs beside ``start``, and may raise such an error too.

    If the process is still alive ``stop_within`` seconds later, it exits with code 1, even in the middle of a call. The
    default follows from the relays' ``shutdown_timeout``. A second signal ends the process immediately.

    Pass ``is_program=False`` if another program has called the command. It then goes on, unless a call is left running.
    With ``survives_errors``, so does this program after an error.
    """
    if stop_within is None:
        stop_within = max(relay.settings.shutdown_timeout for relay in relays) + _EXIT_GRACE_SECONDS
    if is_program:
        _tune_garbage_collector()
    reasons = StopReasons()

    def run(work: Callable[[], object]) -> None:
        try:
            work()
        except BaseException as error:
            reasons.add(error)

    # Start the timer's thread now, because the process may have run out of threads when it has to stop.
    forced_exit = _ForcedExit(stop_within)
    try:
        # Start on another thread, so that signals are handled even while startup is waiting for a server.
        threading.Thread(target=run, args=(start,), name="zzol-relay-start", daemon=True).start()
        if watch is not None:
            threading.Thread(target=run, args=(watch,), name="zzol-relay-watch", daemon=True).start()
        first = reasons.wait(lambda: _stuck_call(relays))
        forced_exit.begin(first.code if isinstance(first, Restart) else Exit.FAILED)
        wait_for_duplicates(first)
        end_on_next_signal()
        if not isinstance(first, BaseException):
            _log.info("stopping", extra={"signal": first.name})
    finally:
        stop()
    goes_on = not is_program or (survives_errors and isinstance(first, Exception))
    if goes_on and not are_calls_running():
        forced_exit.cancel()
    if isinstance(first, BaseException):
        raise first


def _tune_garbage_collector() -> None:
    """Keep the collector from rescanning the imported modules and the buffered events, which slows down a backlog."""
    gc.freeze()
    young, middle, old = gc.get_threshold()
    # With 0, the application has turned collections off.
    if 0 < young < _YOUNG_OBJECTS:
        gc.set_threshold(_YOUNG_OBJECTS, middle, old)


def _stuck_call(relays: Sequence[Relay]) -> RelayError | None:
    for relay in relays:
        if (call := process_of(relay).consumers.stuck_call) is not None:
            _log.error("a call is far beyond its timeout, so this worker stops to end it", extra={"call": call})
            return RelayError(call)
    return None


class _ForcedExit:
    """Ends the process some time after ``begin``. Python would otherwise wait for a hung call's thread forever."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._code: int = Exit.FAILED
        self._has_begun = threading.Event()
        self._is_canceled = threading.Event()
        threading.Thread(target=self._wait, name="zzol-relay-forced-exit", daemon=True).start()

    def begin(self, code: int) -> None:
        self._code = code
        self._has_begun.set()

    def cancel(self) -> None:
        self._is_canceled.set()

    def _wait(self) -> None:
        self._has_begun.wait()
        if self._is_canceled.wait(self._seconds):
            return
        _log.error(
            "this worker could not stop in time and is exiting; other workers take over its events when its"
            " claims expire"
        )
        os._exit(self._code)
