"""Programs that are started, killed and started again."""

from __future__ import annotations

import os
import selectors
import subprocess
import threading
import time
from pathlib import Path
from typing import IO

from zzol_relay.embedded.process import ChildProcess

__all__ = ["Program"]

_ROOT = Path(__file__).resolve().parents[2]
_START_TIMEOUT = 60.0


class Program:
    """A process that can be killed and started again. It ends with this process, even if this one is killed.

    It is ready when its first line contains ``says``.
    """

    def __init__(self, name: str, argv: list[str], environment: dict[str, str], says: str, log: Path) -> None:
        self.name = name
        self._argv = argv
        self._environment = environment
        self._says = says
        self._log = log
        self._child: ChildProcess | None = None
        self.busy = threading.Lock()
        """Held while a fault kills it and starts it again."""
        self.starts = 0

    @property
    def pid(self) -> int | None:
        """Its process id, or None if it does not run."""
        return self._child.pid if self._child is not None and self._child.running else None

    def start(self) -> str:
        """Start it and wait until it is ready. Returns its first line. Raises ``RuntimeError`` with its log."""
        log: IO[bytes]
        with self._log.open("ab") as log:
            self._child = ChildProcess(
                self._argv, cwd=_ROOT, env=self._environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                stderr=log,
            )  # fmt: skip
        self.starts += 1
        if not self._says:
            return ""
        line = _first_line(self._child.process, _START_TIMEOUT)
        if self._says not in line:
            raise RuntimeError(f"{self.name} did not start: {line!r} {self._log.read_text()[-2000:]}")
        return line

    def kill(self) -> None:
        """SIGKILL."""
        self._end(0.0)

    def stop(self, timeout: float = 15.0) -> int:
        """SIGTERM, and SIGKILL if it does not end in time. Returns the exit code, which is -9 after SIGKILL."""
        return self._end(timeout)

    def _end(self, timeout: float) -> int:
        if self._child is None:
            return 0
        self._child.end(timeout)
        process, self._child = self._child.process, None
        if process.stdout is not None:
            process.stdout.close()
        return int(process.returncode)


def _first_line(process: subprocess.Popen[bytes], timeout: float) -> str:
    """The first line that the process prints, or what it has printed by then."""
    assert process.stdout is not None
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        found = b""
        deadline = time.monotonic() + timeout
        while not found.endswith(b"\n"):
            left = deadline - time.monotonic()
            if left <= 0 or not selector.select(left):
                break
            part = os.read(process.stdout.fileno(), 4096)
            if not part:
                break
            found += part
    return found.decode(errors="replace")
