"""TCP's own timeouts for a connection of the application, for as long as we hold it.

A NAT that forgets a connection, or a host that vanishes, sends no reset. By default, TCP notices that after a quarter
of an hour, or after two hours if we wait for a response. A read timeout will not do, because a handler's statement may
be slow. These limits end only a connection whose other end does not even answer TCP's probes.
"""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.pool import ConnectionPoolEntry

from zzol_relay.base.database.connections.pools import listen_in_use
from zzol_relay.base.database.driver_private import socket_of

_Options = Mapping[tuple[int, int], int]
"""By level and number of the option."""

_BEFORE = "zzol_relay.tcp_options"
"""In the ``info`` of a connection that we hold: the application's own options."""
_MAX_TIMEOUT_SECONDS = 32_000
"""Linux refuses longer intervals between probes."""

_timeout: ContextVar[float | None] = ContextVar("zzol_relay_checkout", default=None)


def prepare_pool(engine: Engine) -> None:
    """Install the listeners that ``checking_out`` needs. Idempotent."""
    if engine.dialect.name == "sqlite" or "do_ping" in vars(engine.dialect):
        return
    # No event of the pool comes before the ping of pool_pre_ping.
    vars(engine.dialect)["do_ping"] = functools.partial(_ping, engine.dialect.do_ping)
    # Before the application's listeners, which may send statements.
    listen_in_use(engine.pool, "checkout", _on_checkout, insert=True)
    listen_in_use(engine.pool, "checkin", _on_checkin)


@contextmanager
def checking_out(timeout: float) -> Iterator[None]:
    """Apply the timeouts to connections checked out from a prepared pool in this block, until they are returned."""
    token = _timeout.set(timeout)
    try:
        yield
    finally:
        _timeout.reset(token)


def limit_permanently(connection: Any, timeout: float) -> None:
    """Apply the timeouts permanently to a driver connection that only one of our threads uses."""
    _tighten(connection, timeout)


def _ping(do_ping: Callable[[Any], bool], connection: Any) -> bool:
    timeout = _timeout.get()
    if timeout is None:
        return do_ping(connection)
    before = _tighten(connection, timeout)
    # The pool closes a connection whose ping raises.
    answered = do_ping(connection)
    _restore(connection, before)
    return answered


def _on_checkout(connection: Any, entry: ConnectionPoolEntry, proxy: object) -> None:
    timeout = _timeout.get()
    if timeout is not None and _BEFORE not in entry.info:
        entry.info[_BEFORE] = _tighten(connection, timeout)


def _on_checkin(connection: Any, entry: ConnectionPoolEntry) -> None:
    before = entry.info.pop(_BEFORE, None)
    if before and connection is not None:
        _restore(connection, before)


def _tighten(connection: Any, timeout: float) -> _Options:
    """Lower the socket's timeouts.

    Returns the previous values of the options that it has changed. Stricter ones stay; 0 means no limit.
    """
    before = {}
    # A Unix socket refuses the options of TCP.
    with suppress(OSError), _socket_of(connection) as found:
        for option, value in _limits(timeout).items():
            previous_value = found.getsockopt(*option)
            if not 0 < previous_value <= value:
                found.setsockopt(*option, value)
                before[option] = previous_value
    return before


def _restore(connection: Any, before: _Options) -> None:
    with suppress(OSError), _socket_of(connection) as found:
        for option, value in before.items():
            found.setsockopt(*option, value)


@functools.cache
def _limits(timeout: float) -> _Options:
    """The socket options for a timeout.

    With 30 seconds: a probe after 10 seconds of silence, and three more at intervals of 5.
    """
    seconds = min(timeout, _MAX_TIMEOUT_SECONDS)
    idle = max(1, round(seconds / 3))
    wanted = {
        "TCP_KEEPIDLE": idle,
        # Its name on macOS.
        "TCP_KEEPALIVE": idle,
        "TCP_KEEPINTVL": max(1, round(seconds / 6)),
        "TCP_KEEPCNT": 4,
        # No probes are sent while data is not acknowledged. Only Linux has this limit for that case.
        "TCP_USER_TIMEOUT": round(seconds * 1000),
    }
    known = {(socket.IPPROTO_TCP, getattr(socket, name)): wanted[name] for name in wanted if hasattr(socket, name)}
    return known | {(socket.SOL_SOCKET, socket.SO_KEEPALIVE): 1}


@contextmanager
def _socket_of(connection: Any) -> Iterator[Any]:
    """The driver's socket. Raises ``OSError`` if the connection is closed, or does not show its socket."""
    driver = getattr(connection, "driver_connection", connection)
    found = socket_of(driver)
    # A closed socket of uvloop would raise ValueError.
    if found is not None and found.fileno() >= 0:
        yield found
    # On Windows, Python 3.11 has no get_blocking, and that of later versions refuses sockets.
    elif hasattr(driver, "fileno") and driver.open and hasattr(os, "get_blocking"):
        with _wrap_descriptor(driver.fileno()) as found:
            yield found
    else:
        raise OSError("the connection has no socket")


@contextmanager
def _wrap_descriptor(number: int) -> Iterator[socket.SocketType]:
    """Wrap a file descriptor in a socket object. mysqlclient exposes only the descriptor."""
    was_blocking = os.get_blocking(number)
    found = socket.SocketType(fileno=number)
    try:
        yield found
    finally:
        found.detach()
        # After socket.setdefaulttimeout(), Python has changed that.
        os.set_blocking(number, was_blocking)
