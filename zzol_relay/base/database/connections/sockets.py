"""Keeps the sockets of the relay's database connections out of child processes.

A session ends when the last copy of its socket is closed. If a child kept a copy, the sessions of a killed parent would
keep their locks for as long as the child lives.
"""

from __future__ import annotations

import dataclasses
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from zzol_relay.base.database.driver_private import socket_of

_CAN_FORK = hasattr(os, "register_at_fork")
"""Windows cannot fork, and its sockets are not file descriptors."""
_MAX_LOGIN_ATTEMPTS = 5
"""How often to log in if the process forks each time. The last connection is used even so."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Socket:
    pid: int
    status: os.stat_result
    connection: weakref.ref[Any]

    def still_has(self, descriptor: int) -> bool:
        """Whether the file descriptor still belongs to this socket.

        The driver closes a socket without telling us, and the next file that is opened gets its number.
        """
        connection = self.connection()
        if connection is None or not connection.open:
            return False
        # Another thread may have been in the middle of closing it.
        try:
            return os.path.samestat(os.fstat(descriptor), self.status)
        except OSError:
            return False


@dataclasses.dataclass(slots=True)
class _Forks:
    """Counts the forks of this process. Other threads may run between the beginning of one and its end."""

    begun: int = 0
    ended: int = 0

    def begin(self) -> None:
        self.begun += 1

    def end(self) -> None:
        self.ended += 1

    def end_all(self) -> None:
        self.ended = self.begun


_sockets: dict[int, _Socket] = {}
"""The last socket that had each file descriptor. It may be closed by now."""
_forks = _Forks()


def open_privately(log_in: Callable[[], Any]) -> Any:
    """A connection of the driver, made by ``log_in``, whose socket no child keeps.

    We learn of a socket only after the login. So a child that is forked during the login cannot close its copy, and we
    end that session before it has any locks.
    """
    if not _CAN_FORK:
        return log_in()
    for _ in range(_MAX_LOGIN_ATTEMPTS - 1):
        ended_before = _forks.ended
        connection = log_in()
        _remember(connection)
        was_forked_meanwhile = _forks.begun > ended_before
        if not was_forked_meanwhile:
            return connection
        with suppress(connection.Error):
            connection.close()
    connection = log_in()
    _remember(connection)
    return connection


def close_inherited() -> None:
    """Close this process's copies of its parent's sockets, without telling the server. You may call it again."""
    inherited = {descriptor: each for descriptor, each in _sockets.copy().items() if each.pid != os.getpid()}
    for descriptor, each in inherited.items():
        del _sockets[descriptor]
        if each.still_has(descriptor):
            # The descriptor stays in use: when Python collects the connection, the driver sends COM_QUIT to it, and
            # closes it.
            with open(os.devnull) as nowhere:
                os.dup2(nowhere.fileno(), descriptor, inheritable=False)


def _remember(connection: Any) -> None:
    # Ask now: mysqlclient does not answer while the connection is busy.
    descriptor = (socket_of(connection) or connection).fileno()
    # Unlike Python's own sockets, those of mysqlclient would stay open in a program that the child executes.
    os.set_inheritable(descriptor, False)
    _sockets[descriptor] = _Socket(pid=os.getpid(), status=os.fstat(descriptor), connection=weakref.ref(connection))


def _after_fork_in_child() -> None:
    _forks.end_all()
    close_inherited()


if _CAN_FORK:
    os.register_at_fork(before=_forks.begin, after_in_parent=_forks.end, after_in_child=_after_fork_in_child)
