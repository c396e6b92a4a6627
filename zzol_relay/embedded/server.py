"""The base class for embedded database and Redis servers, which manages their port, directory and lifecycle."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import weakref
from abc import ABC, abstractmethod
from pathlib import Path
from typing import IO, Self

from zzol_relay.base.errors import EmbeddedServiceError
from zzol_relay.embedded.process import HOST, ChildProcess, Watchdog, free_port, tail

_STOP_TIMEOUT_SECONDS = 20.0

_started: dict[int, Server] = {}
"""The started servers by ``id()``. A caller may keep only the URL, and garbage collection would stop the server."""


class _Resources:
    """A server's process and temporary directory.

    The server's finalizer holds this object, so a reference back to the server would prevent its garbage collection.
    """

    def __init__(self) -> None:
        self.child: ChildProcess | None = None
        self.directory: Path | None = None
        self.watchdog: Watchdog | None = None
        self.owner = os.getpid()

    def end_process(self, timeout: float = 0.0) -> None:
        if self.child is not None:
            self.child.end(timeout)
            self.child = None

    def delete_directory(self) -> None:
        if self.directory is not None:
            shutil.rmtree(self.directory, ignore_errors=True)
            self.directory = None
        if self.watchdog is not None:
            self.watchdog.dismiss()
            self.watchdog = None

    def free(self) -> None:
        # A forked child inherits the finalizer, but the server belongs to its parent.
        if self.owner == os.getpid():
            self.end_process()
            self.delete_directory()


class Server(ABC):
    """A private server on 127.0.0.1. Use it as a context manager, or call ``start()`` and ``stop()``.

    By default, the server keeps its files in a temporary directory, which is deleted by ``stop()`` or when the current
    process exits. If you pass ``directory``, that directory is used and kept. The port stays the same across restarts.
    This class is not thread-safe.
    """

    name = "server"
    """The server's name in error messages."""
    start_timeout = 40.0
    """How many seconds ``start()`` waits for the server to respond."""
    _needs_port_check = False
    """Whether ``_is_ready`` could mistake another server on the same port for this one."""

    def __init__(self, directory: str | os.PathLike[str] | None = None, *, port: int | None = None) -> None:
        if os.name != "posix":
            raise EmbeddedServiceError(f"a private {self.name} needs a POSIX system; use a server of your own")
        self._explicit_directory = None if directory is None else Path(directory).absolute()
        self._port = port or free_port()
        self._port_may_change = port is None
        self._resources = _Resources()
        weakref.finalize(self, self._resources.free)

    @property
    def port(self) -> int:
        return self._port

    @property
    def pid(self) -> int:
        """The server's process ID. Raises ``EmbeddedServiceError`` if the server isn't started."""
        return self._child().pid

    @property
    def running(self) -> bool:
        """Whether the server process is alive, even if paused."""
        return self._resources.child is not None and self._resources.child.running

    @property
    def directory(self) -> Path:
        """The server's directory. Raises ``EmbeddedServiceError`` if it is temporary and doesn't currently exist."""
        directory = self._explicit_directory or self._resources.directory
        if directory is None:
            raise EmbeddedServiceError(f"this {self.name} has no directory before it is started")
        return directory

    @property
    def log(self) -> Path:
        """The path of the server's log file."""
        return self.directory / "server.log"

    def start(self) -> Self:
        """Start the server and wait until it responds. Do nothing if it is already running.

        If startup fails, raise ``EmbeddedServiceError`` with the last lines of the server's log.
        """
        if self.running:
            return self
        self._resources.end_process()
        has_kept_data = self._resources.directory is not None
        if self._explicit_directory is not None:
            self._explicit_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        elif self._resources.directory is None:
            self._resources.directory = self._make_directory()
            self._resources.watchdog = Watchdog(self._resources.directory)
        try:
            self._launch()
        except BaseException:
            if has_kept_data:
                self._resources.end_process(_STOP_TIMEOUT_SECONDS)
            else:
                self.stop()
            raise
        self._port_may_change = False
        _started[id(self)] = self
        return self

    def stop(self, *, keep_data: bool = False) -> None:
        """Stop the server and delete its temporary directory. Safe to call twice.

        Pass ``keep_data=True`` to preserve the data for the next ``start()`` instead.
        """
        if keep_data and self.running:
            self.resume()
            self._save()
        self._resources.end_process(_STOP_TIMEOUT_SECONDS)
        _started.pop(id(self), None)
        if not keep_data:
            self._resources.delete_directory()

    def kill(self) -> None:
        """Kill the server with SIGKILL, keeping its files for the next ``start()``."""
        self._resources.end_process()
        _started.pop(id(self), None)

    def restart(self, *, empty: bool = False) -> None:
        """Restart the server, keeping its data unless ``empty`` is true."""
        self.stop(keep_data=True)
        if empty and (self._explicit_directory is not None or self._resources.directory is not None):
            self._delete_data()
        self.start()

    def pause(self) -> None:
        """Freeze the server with SIGSTOP. Connections stay open and new ones are accepted, but get no response."""
        self._child().freeze()

    def resume(self) -> None:
        """Resume the server after ``pause()``."""
        self._child().signal(signal.SIGCONT)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @abstractmethod
    def _prepare(self) -> list[str]:
        """Write the server's configuration and return its command line."""

    @abstractmethod
    def _is_ready(self) -> bool:
        """Whether the server accepts requests."""

    @abstractmethod
    def _save(self) -> None:
        """Write the data of the running server to disk."""

    @abstractmethod
    def _delete_data(self) -> None:
        """Delete the data of the stopped server."""

    def _hint(self) -> str:
        """Advice to add to an error message, on a line of its own."""
        return ""

    # Tests override the next three methods to run servers in a chroot.

    def _make_directory(self) -> Path:
        return Path(tempfile.mkdtemp(prefix=f"zzol-{self.name.partition(' ')[0].lower()}-"))

    def _path_for_server(self, path: Path) -> str:
        return str(path)

    def _command(self, argv: list[str]) -> list[str]:
        return argv

    def _launch(self) -> None:
        for attempt in range(5):
            if self._port_may_change and attempt:
                self._port = free_port()
            if self._needs_port_check:
                self._avoid_used_port()
            argv = self._prepare()
            # Setting up a database's files has its own, longer timeout.
            deadline = time.monotonic() + self.start_timeout
            with self.log.open("wb") as log:
                try:
                    child = self._resources.child = self._run(argv, log)
                except OSError as error:
                    raise EmbeddedServiceError(f"{argv[0]} could not be run: {error}") from error
            while child.running:
                if self._is_ready():
                    return
                if time.monotonic() > deadline:
                    raise EmbeddedServiceError(
                        f"{self.name} did not answer on port {self._port} within {self.start_timeout:g} s; its log"
                        f" ends:\n{tail(self.log)}{self._hint()}"
                    )
                time.sleep(0.01)
            self._resources.end_process()
            if not (self._port_may_change and "in use" in tail(self.log, 50)):
                break
        raise EmbeddedServiceError(
            f"{self.name} ended while it started ({' '.join(argv[:2])}); its log ends:\n{tail(self.log)}{self._hint()}"
        )

    def _avoid_used_port(self) -> None:
        """If another program listens on the port, choose a new port if that is allowed, and fail otherwise."""
        try:
            socket.create_connection((HOST, self._port), timeout=1.0).close()
        except OSError:
            return
        if not self._port_may_change:
            raise EmbeddedServiceError(
                f"{self.name} cannot start, because port {self._port} is already in use; stop the program that listens"
                " there, or choose another port"
            )
        self._port = free_port()

    def _run(self, argv: list[str], log: IO[bytes]) -> ChildProcess:
        return ChildProcess(argv, watchdog=self._resources.watchdog, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _child(self) -> ChildProcess:
        if self._resources.child is None:
            raise EmbeddedServiceError(f"this {self.name} is not started")
        return self._resources.child


def started_ports(kind: type[Server]) -> set[int]:
    """Return the ports of the servers of this kind that this process is running."""
    return {server.port for server in list(_started.values()) if isinstance(server, kind)}
