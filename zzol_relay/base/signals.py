"""SIGTERM and SIGINT handling for our commands. The package imports this module first, so keep its imports light."""

from __future__ import annotations

import os
import queue
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

DUPLICATE_WINDOW_SECONDS = 0.1
"""A second SIGTERM within this window is treated as a duplicate of the first.

When a supervisor signals the whole process group, a parent such as ``uv run`` also forwards the signal to us. The copy
usually arrives within 0.1 ms, but takes longer on a busy machine, where the parent has to wait for a CPU.
"""


class StopReasons:
    """Collects the signals and errors that stop a command. Only ``add`` may be called outside the main thread.

    Signals are never blocked or ignored, because subprocesses started by a consumer would inherit that state.
    """

    def __init__(self) -> None:
        # A signal handler can interrupt the main thread anywhere, so use SimpleQueue, whose put() is reentrant.
        self._reasons: queue.SimpleQueue[signal.Signals | BaseException] = queue.SimpleQueue()
        for number in STOP_SIGNALS:
            signal.signal(number, lambda number, frame: self.add(signal.Signals(number)))
        # Reset the handlers in forked children (from multiprocessing, say), or only SIGKILL could end them.
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=end_on_next_signal)

    def add(self, reason: signal.Signals | BaseException) -> None:
        self._reasons.put(reason)

    def wait(self, find_error: Callable[[], BaseException | None]) -> signal.Signals | BaseException:
        """Return the first reason that is added, or that ``find_error`` returns. It's called twice a second."""
        while (error := find_error()) is None:
            # Use a timeout, because a signal delivered to another thread doesn't wake this one.
            with suppress(queue.Empty):
                return self._reasons.get(timeout=0.5)
        return error


def wait_for_duplicates(first: signal.Signals | BaseException) -> None:
    """After a SIGTERM, sleep briefly so that the current signal handler absorbs any duplicates.

    SIGINT terminates the process during this wait. Detecting duplicates by comparing timestamps in the handler wouldn't
    work: if shutdown hangs inside a driver, Python runs signal handlers late or not at all.
    """
    if first is signal.SIGTERM:
        _end_on(signal.SIGINT)
        time.sleep(DUPLICATE_WINDOW_SECONDS)


def end_on_next_signal() -> None:
    for number in STOP_SIGNALS:
        _end_on(number)


def _end_on(number: signal.Signals) -> None:
    # PID 1 can't use the default action: the kernel discards its signals unless it has installed a handler.
    signal.signal(number, _exit if os.getpid() == 1 else signal.SIG_DFL)


def _exit(number: int, frame: object) -> None:
    os._exit(128 + number)


def _is_long_running_command() -> bool:
    """Return True if this process is one of our commands that would run forever if it missed a SIGTERM."""
    program = sys.argv[0] if sys.argv else ""
    arguments = sys.argv[1:]
    if program == "-m":
        # With "python -m", argv[0] is "-m" while the parent packages are being imported. The module's name comes just
        # before the arguments in orig_argv.
        program = sys.orig_argv[-len(sys.argv) :][0]
    subcommand = arguments[0] if arguments else ""
    if subcommand in ("zzol_worker", "zzol_consumers"):
        return True
    is_ours = os.path.basename(program) in ("zzol-relay", "zzol_relay", "zzol_relay.cli") or subcommand == "zzol"
    return is_ours and not {"worker", "serve", "dashboard"}.isdisjoint(arguments)


# Imports can take seconds, and PID 1 would lose a SIGTERM that arrives before the command installs its handlers.
# Install one now, but only for our own commands: other programs' signal handling must not change.
if os.getpid() == 1 and _is_long_running_command() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    # signal.signal() raises ValueError outside the main thread.
    with suppress(ValueError):
        _end_on(signal.SIGTERM)
