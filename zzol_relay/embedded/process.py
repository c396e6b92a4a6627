"""Child processes that end together with this one, however it ends."""

from __future__ import annotations

import collections
import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

HOST = "127.0.0.1"

_SYSTEM_DIRECTORIES = ("/usr/sbin", "/usr/local/sbin")

# Reads process ids until this process ends and thereby closes the pipe. Then it kills the last one, waits for its end,
# and deletes the directory. (Linux can send a signal to a child instead, but does so when the starting thread ends.)
# A negative id is that of a session: it kills its first process group, and on Linux also its other processes.
_WATCHDOG = """
trap '' HUP INT TERM
pid=
while read -r line; do pid=$line; done
[ -z "$pid" ] || kill -9 "$pid" 2>/dev/null
kill_if_in_session() { [ "-$5" != "$pid" ] || kill -9 "$1"; }  # id, state, parent, group, session
[ "${pid:-0}" -ge 0 ] || for stat in /proc/[0-9]*/stat; do
  read -r line <"$stat" && kill_if_in_session "${line%% *}" ${line##*) }
done
[ -n "$1" ] || exit 0
n=0
while [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null && [ $n -lt 20 ]; do sleep 0.1; n=$((n + 1)); done
rm -rf -- "$1"
"""


_chosen_ports: collections.deque[int] = collections.deque(maxlen=100)


def free_port() -> int:
    """A free TCP port on 127.0.0.1.

    If possible it is below the range of ports for outgoing connections. One of those could take the port while a server
    restarts. It is none of the last hundred that this function has chosen, because their servers may not listen yet.
    """
    try:
        low = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except (OSError, ValueError, IndexError):
        low = 32768
    choose = random.SystemRandom()
    for _ in range(50 if low > 12_000 else 0):
        with contextlib.suppress(OSError):
            port = _bind(choose.randrange(10_000, low))
            if port not in _chosen_ports:
                _chosen_ports.append(port)
                return port
    return _bind(0)


def _bind(port: int) -> int:
    with socket.socket() as listener:
        # Servers do the same: a closed connection that lingers does not keep them from listening.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((HOST, port))
        return int(listener.getsockname()[1])


def find_program(name: str) -> str | None:
    """The path of a program, searched on PATH and in the directories for system programs."""
    return shutil.which(name, path=os.pathsep.join((os.environ.get("PATH", ""), *_SYSTEM_DIRECTORIES)))


def output_of(*argv: str) -> str:
    """What a program prints; '' if it cannot be run."""
    try:
        return subprocess.run(argv, capture_output=True, text=True, timeout=10, check=False).stdout  # noqa: S603
    except (OSError, subprocess.TimeoutExpired):
        return ""


def tail(log: Path, lines: int = 15) -> str:
    """The last lines of a log, indented for an error message."""
    try:
        text = log.read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        return f"  (no log: {error})"
    return "\n".join(f"  {line}" for line in text.splitlines()[-lines:]) or "  (the log is empty)"


class Watchdog:
    """A small process that outlives this one, to kill a child and delete a directory."""

    def __init__(self, directory: Path | None = None) -> None:
        self._process = subprocess.Popen(  # noqa: S603
            ["/bin/sh", "-c", _WATCHDOG, "watchdog", str(directory or "")],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def watch(self, pid: int | None) -> None:
        """Set the child to kill when this process ends. None clears it."""
        assert self._process.stdin is not None
        # Somebody may have killed the watchdog.
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(b"%s\n" % ("" if pid is None else str(pid)).encode())
            self._process.stdin.flush()

    def dismiss(self) -> None:
        """End the watchdog. Safe to call twice."""
        self._process.kill()
        self._process.communicate()


class ChildProcess:
    """A child process that ends with this one, even if this one is killed.

    ``options`` go to ``subprocess.Popen``. Ctrl-C in the terminal does not reach the child. Raises ``OSError`` if the
    program cannot be run.
    """

    def __init__(self, argv: Sequence[str], *, watchdog: Watchdog | None = None, **options: object) -> None:
        self._watchdog = watchdog or Watchdog()
        self._release = self._watchdog.dismiss if watchdog is None else lambda: watchdog.watch(None)
        try:
            self.process = subprocess.Popen(  # type: ignore[call-overload]  # noqa: S603
                argv, start_new_session=True, **options
            )
        except OSError:
            self._release()
            raise
        self.pid: int = self.process.pid
        self._watchdog.watch(self._id_to_kill())

    def _id_to_kill(self) -> int:
        return self.pid

    @property
    def running(self) -> bool:
        """Whether it has not ended. A paused process is running."""
        return self.process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, unless it has ended."""
        self.process.send_signal(number)

    def freeze(self) -> None:
        """Send SIGSTOP, and wait until all its threads have stopped. Until then they still answer."""
        self.signal(signal.SIGSTOP)
        # macOS has waitid only from Python 3.13 on.
        if self.running and hasattr(os, "waitid"):
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def end(self, timeout: float = 0.0) -> None:
        """Send SIGTERM, and kill it after ``timeout`` seconds; 0 kills it at once. Safe to call twice."""
        if self.running and timeout > 0:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(timeout)
        if self.running:
            self.signal(signal.SIGKILL)
        self.process.wait()
        self._release()


class ProcessGroup(ChildProcess):
    """A child such as a shell, together with the processes that it starts. Signals reach them all.

    That is its whole session, because programs such as ``timeout`` and ``supervisord`` make groups of their own.
    """

    _has_ended = False

    def _id_to_kill(self) -> int:
        return -self.pid

    def signal(self, number: signal.Signals) -> None:
        # After its end, another group may get the id. macOS refuses a signal to a group of zombies.
        if self._has_ended:
            return
        for group in (self.pid, *self._other_groups()):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def _other_groups(self) -> set[int]:
        """The other process groups of the session. Only Linux lists them."""
        groups = set()
        for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
            with contextlib.suppress(OSError):
                if os.getsid(pid) == self.pid:
                    groups.add(os.getpgid(pid))
        return groups - {self.pid}

    def end(self, timeout: float = 0.0) -> None:
        """Kill them all at once, also if the child itself has ended."""
        self.signal(signal.SIGKILL)
        self._has_ended = True
        super().end()
