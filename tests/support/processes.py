"""Python programs that a test starts, freezes and kills.

The program prints what it has done, such as ``print("committed", id, flush=True)``, and the test waits for that line.
"""

import os
import sys
import textwrap
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from loadtest.harness.program import ROOT, RunningProgram
from tests.support import evidence

__all__ = ["ROOT", "STARTUP", "Child", "python_path"]

STARTUP = str(Path(__file__).with_name("startup"))


def python_path(given: str = "") -> str:
    """The ``PYTHONPATH`` of a program: the given folders, or else this checkout, and ``startup``."""
    folders = [folder for folder in given.split(os.pathsep) if folder not in ("", STARTUP)]
    return os.pathsep.join([*(folders or [str(ROOT)]), STARTUP])


class Child(RunningProgram):
    """A running Python program: a file, or source code. As a context manager, it is killed at the end.

    It can import ``zzol_relay`` and ``tests.support``. ``env`` is its whole environment.
    """

    def __init__(self, script: str | Path, *arguments: str, env: Mapping[str, str]) -> None:
        program = [str(script)] if isinstance(script, Path) else ["-c", textwrap.dedent(script)]
        argv = [sys.executable, "-u", "-X", "faulthandler", *program, *arguments]
        super().__init__(argv, {**env, "PYTHONPATH": python_path(env.get("PYTHONPATH", ""))})
        self._errors_at_its_end: str | None = None
        evidence.keep(f"process {self.pid} {' '.join(arguments)}", self._printed)

    def close(self, grace: float = 0.0) -> None:
        if self._errors_at_its_end is None:
            self._errors_at_its_end = self.errors
        super().close(grace)

    def _printed(self) -> str:
        errors = self.errors if self._errors_at_its_end is None else self._errors_at_its_end
        return "\n".join([*self.lines, "standard error:", errors])

    def signal_a_thread(self, number: int) -> None:
        """Send a signal so that another thread than the main one receives it, as happens now and then by itself.

        Only Linux lets us choose the thread. Elsewhere this is ``kill``.
        """
        threads = {int(path.name) for path in Path(f"/proc/{self.pid}/task").glob("*")}
        for thread in sorted(threads - {self.pid}):
            with suppress(ProcessLookupError):
                os.kill(thread, number)
                return
        assert sys.platform != "linux", "the program has no second thread"
        self.kill(number)

    def output(self, timeout: float = 60.0) -> list[str]:
        """Wait for its end; returns its lines. Fails the test unless the exit code is 0."""
        assert self.wait(timeout) == 0, self.errors
        return self.lines
