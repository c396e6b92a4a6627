"""Run the user's shell commands. Each gets a process group, which is stopped as a unit and never outlives the test."""

from __future__ import annotations

import contextlib
import http.client
import os
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO

from zzol_relay.embedded.process import HOST, ProcessGroup, tail
from zzol_relay.loadtest.deployment import Program
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.plan import PORT
from zzol_relay.loadtest.temporary import deleted_after_a_kill

HEALTH = "/health"
"""A backend is ready when it answers a request for this path, with any status."""

_SHELL = ("/bin/sh", "-c")
_SETUP_TIMEOUT_SECONDS = 600.0
_HEALTH_TIMEOUT_SECONDS = 5.0
"""Generous, because the request may have to load a framework and connect to the database."""


def run_setup(text: str, environment: Mapping[str, str]) -> None:
    """Run a setup command to completion. If it fails, raise ``PlanError`` with its output."""
    with tempfile.NamedTemporaryFile(prefix="zzol-setup-") as log, deleted_after_a_kill(Path(log.name)):
        child = ProcessGroup([*_SHELL, text], env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            code = child.process.wait(_SETUP_TIMEOUT_SECONDS)
            problem = f"ended with exit code {code}" if code else ""
        except subprocess.TimeoutExpired:
            problem = f"did not finish within {_SETUP_TIMEOUT_SECONDS:g} s"
        finally:
            child.end()
        if problem:
            raise PlanError(f"--setup {text!r} {problem}. Its last output:\n{tail(Path(log.name), 30)}")


def answers_as_backend(port: int) -> bool:
    return _answers_request(port, HEALTH, timeout=_HEALTH_TIMEOUT_SECONDS)


def _answers_request(port: int, path: str, *, timeout: float) -> bool:
    # A process manager listens before the application is loaded, so a connection alone proves nothing.
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=timeout)) as connection:
        try:
            connection.request("GET", path)
            connection.getresponse().close()
        except (OSError, http.client.HTTPException):
            return False
    return True


class Command(Program):
    """A ``--run`` command. A web server is ready once it responds at ``path``; a worker is ready immediately."""

    def __init__(self, text: str, environment: Mapping[str, str], path: str) -> None:
        self.name = f"command {text!r}"
        super().__init__()
        self._text = text
        self._environment = environment
        self._path = path
        self.is_web_server = PORT in text
        self.backend_port: int | None = None
        """Set once the command is identified as the backend. Restarts then wait for a response on this port."""

    def has_process(self, pid: int) -> bool:
        try:
            return os.getsid(pid) == self.pid
        except OSError:
            return False

    def _prepare(self) -> list[str]:
        return [*_SHELL, self._text.replace(PORT, str(self.port))]

    def _run(self, argv: list[str], log: IO[bytes]) -> ProcessGroup:
        watchdog = self._resources.watchdog
        environment = self._environment
        return ProcessGroup(argv, watchdog=watchdog, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        if self.is_web_server:
            return _answers_request(self.port, self._path, timeout=1.0)
        return self.backend_port is None or answers_as_backend(self.backend_port)
