"""Python programs that a test starts, freezes and kills.

The program prints what it has done, such as ``print("committed", id, flush=True)``, and the test waits for that line.
"""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from zzol_relay.embedded.process import ChildProcess

ROOT = Path(__file__).resolve().parents[2]
"""The checkout."""


class Child:
    """A running Python program: a file, or source code. As a context manager, it is killed at the end.

    It can import ``zzol_relay`` and ``tests.support``. ``env`` is its whole environment.
    """

    def __init__(self, script: str | Path, *arguments: str, env: Mapping[str, str]) -> None:
        self.lines: list[str] = []
        """The lines that it has printed."""
        self._news = threading.Condition()
        self._ended = False
        # Errors go to a file, because a full pipe would block the program.
        self._errors = tempfile.TemporaryFile(mode="w+", encoding="utf-8", errors="replace")  # noqa: SIM115
        program = [str(script)] if isinstance(script, Path) else ["-c", textwrap.dedent(script)]
        self._child = ChildProcess(
            [sys.executable, "-u", "-X", "faulthandler", *program, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            cwd=ROOT,
            env={"PYTHONPATH": str(ROOT), **env},
            text=True,
            encoding="utf-8",
        )
        self._reader = threading.Thread(target=self._read, name=f"child-{self._child.pid}", daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._child.pid

    @property
    def running(self) -> bool:
        """Whether it has not ended. A frozen program is running."""
        return self._child.running

    @property
    def errors(self) -> str:
        """What it has written to its standard error."""
        self._errors.seek(0)
        return self._errors.read()

    def wait_for_line(self, prefix: str, timeout: float = 15.0, count: int = 1) -> str:
        """Wait for ``count`` lines that begin with ``prefix``; returns the last of them.

        Fails the test after ``timeout`` seconds, or if the program ends before.
        """
        deadline = time.monotonic() + timeout
        with self._news:
            while len(found := [line for line in self.lines if line.startswith(prefix)]) < count:
                left = deadline - time.monotonic()
                if self._ended or left <= 0:
                    why = "the child ended" if self._ended else f"{timeout:g} s passed"
                    raise AssertionError(
                        f"{why} without {count} lines {prefix!r}; it printed {self.lines[-20:]}, and as errors:\n"
                        f"{self.errors[-4000:]}"
                    )
                self._news.wait(left)
            return found[count - 1]

    def send(self, line: str) -> None:
        """Write a line to its standard input."""
        assert self._child.process.stdin is not None
        self._child.process.stdin.write(f"{line}\n")
        self._child.process.stdin.flush()

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal. After SIGKILL, wait for its end."""
        self._child.signal(number)
        if number == signal.SIGKILL:
            self.wait()

    def wait(self, timeout: float = 15.0) -> int:
        """Wait for its end; returns its exit code. A negative one is the number of a signal."""
        try:
            code: int = self._child.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the child did not end within {timeout:g} s; it printed {self.lines[-20:]}") from None
        self._reader.join()
        return code

    def output(self, timeout: float = 30.0) -> list[str]:
        """Wait for its end; returns its lines. Fails the test unless the exit code is 0."""
        assert self.wait(timeout) == 0, self.errors
        return self.lines

    def close(self) -> None:
        """Kill it and the processes that it has started. Safe to call twice."""
        self._child.end()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._reader.join()
        for stream in (self._child.process.stdin, self._child.process.stdout, self._errors):
            if stream is not None and not stream.closed:
                with contextlib.suppress(BrokenPipeError):
                    stream.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def _read(self) -> None:
        assert self._child.process.stdout is not None
        for line in self._child.process.stdout:
            with self._news:
                self.lines.append(line.rstrip("\n"))
                self._news.notify_all()
        with self._news:
            self._ended = True
            self._news.notify_all()
