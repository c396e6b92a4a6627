"""How SIGTERM and SIGINT stop our commands. The package imports this first, so keep its imports small."""

from __future__ import annotations

import os
import queue
import signal
import sys
import time
from contextlib import suppress

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

DUPLICATE_WINDOW_SECONDS = 0.1
"""A SIGTERM this soon after the first is a duplicate.

If a supervisor signals the process group, a parent such as ``uv run`` also forwards its own copy. That usually takes
0.1 ms, but on a busy machine the parent first waits for a core.
"""


class StopReasons:
    """Collects the signals and errors that stop a command. Only ``add`` may be called outside the main thread.

    The signals are neither blocked nor ignored, because the programs that a consumer starts would inherit that.
    """

    def __init__(self) -> None:
        # A signal handler may interrupt the main thread anywhere. This kind of queue allows that.
        self._reasons: queue.SimpleQueue[signal.Signals | BaseException] = queue.SimpleQueue()
        for number in STOP_SIGNALS:
            signal.signal(number, lambda number, frame: self.add(signal.Signals(number)))

    def add(self, reason: signal.Signals | BaseException) -> None:
        self._reasons.put(reason)

    def wait(self) -> signal.Signals | BaseException:
        while True:
            # A signal that another thread receives does not wake this one.
            with suppress(queue.Empty):
                return self._reasons.get(timeout=0.5)


def wait_for_duplicates(first: signal.Signals | BaseException) -> None:
    """After a SIGTERM, let the current handler take its duplicates. SIGINT ends the process meanwhile.

    Comparing times in the handler would not do: Python runs it late, or never, while a stop hangs in a driver.
    """
    if first is signal.SIGTERM:
        _end_on(signal.SIGINT)
        time.sleep(DUPLICATE_WINDOW_SECONDS)


def end_on_next_signal() -> None:
    for number in STOP_SIGNALS:
        _end_on(number)


def _end_on(number: signal.Signals) -> None:
    # The kernel drops a signal for PID 1 unless it has a handler.
    signal.signal(number, _exit if os.getpid() == 1 else signal.SIG_DFL)


def _exit(number: int, frame: object) -> None:
    os._exit(128 + number)


def _is_long_running_command() -> bool:
    """Whether this process is one of our commands that would never end if it missed its SIGTERM."""
    program = sys.argv[0] if sys.argv else ""
    arguments = sys.argv[1:]
    if program == "-m":
        # Python is still importing the packages of the module, whose name stands before the arguments.
        program = sys.orig_argv[-len(sys.argv) :][0]
    subcommand = arguments[0] if arguments else ""
    if subcommand in ("zzol_worker", "zzol_consumers"):
        return True
    is_ours = os.path.basename(program) in ("zzol-relay", "zzol_relay", "zzol_relay.cli") or subcommand == "zzol"
    return is_ours and not {"worker", "serve", "dashboard"}.isdisjoint(arguments)


# A command installs its handlers only after seconds of imports. The signals of other programs are left alone.
if os.getpid() == 1 and _is_long_running_command() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    # Only the main thread may do this.
    with suppress(ValueError):
        _end_on(signal.SIGTERM)
