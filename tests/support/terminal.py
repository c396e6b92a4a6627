"""A shell in a pseudo-terminal, for commands as a person types them."""

import contextlib
import os
import pty
import re
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import psutil

_PROMPT = re.compile(r"<exit (\d+)>")
_CONTROL_SEQUENCE = re.compile(r"\x1b\[[\d;?]*[a-zA-Z]|\r")
_TIMEOUT_SECONDS = 120.0
_LOGIN = """
import os, signal, sys
os.login_tty(0)
signal.signal(signal.SIGINT, signal.SIG_DFL)
os.execv(sys.argv[1], ["bash", "--norc", "--noprofile", "--noediting", "-i"])
"""
"""Ctrl-C needs a controlling terminal. If the tests run as a background job, they also inherit an ignored SIGINT."""


class Terminal:
    """An interactive bash in ``folder``. The end of the ``with`` block kills what still runs in it."""

    def __init__(self, folder: Path, env: Mapping[str, str]) -> None:
        self.output = ""
        """What the last command has printed so far."""
        self._keyboard, self._device = pty.openpty()
        env = {**env, "PS1": "<exit $?>", "HISTFILE": "", "VIRTUAL_ENV_DISABLE_PROMPT": "1"}
        start = [sys.executable, "-I", "-c", _LOGIN, shutil.which("bash")]
        self._shell = subprocess.Popen(start, stdin=self._device, cwd=folder, env=env)

    def __enter__(self) -> Self:
        self.wait_for(_PROMPT)
        return self

    def __exit__(self, *exc_info: object) -> None:
        for process in psutil.Process(self._shell.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._shell.kill()
        self._shell.wait()
        os.close(self._keyboard)
        os.close(self._device)

    def start(self, command: str) -> None:
        self.output = ""
        os.write(self._keyboard, f"{command}\n".encode())

    def run(self, command: str) -> str:
        """Run a command that must succeed. Returns its output."""
        self.start(command)
        return self._result()

    def interrupt(self) -> str:
        """Press Ctrl-C, after which the command must succeed. Returns all its output."""
        os.write(self._keyboard, b"\x03")
        return self._result()

    def wait_for(self, pattern: str | re.Pattern[str]) -> re.Match[str]:
        """Wait until the running command has printed this."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not (found := re.search(pattern, self.output)):
            assert not _PROMPT.search(self.output), f"it has ended without {pattern!r}:\n{self.output}"
            assert time.monotonic() < deadline, f"it has not printed {pattern!r}:\n{self.output}"
            if select.select([self._keyboard], [], [], 1.0)[0]:
                printed = os.read(self._keyboard, 65536).decode(errors="replace")
                self.output = _CONTROL_SEQUENCE.sub("", self.output + printed)
        return found

    def _result(self) -> str:
        prompt = self.wait_for(_PROMPT)
        assert prompt[1] == "0", self.output
        # The first line is the echo of the command.
        return self.output[: prompt.start()].partition("\n")[2]
