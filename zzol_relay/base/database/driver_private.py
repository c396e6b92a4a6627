"""Access to private MySQL driver APIs that have no public equivalent. See ``base/private_access.py`` for the rules."""

from __future__ import annotations

import asyncio
import functools
import importlib
import ssl
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import pymysql
from pymysql.constants import CLIENT, CR

from zzol_relay.base.background.loop_calls import running_loop
from zzol_relay.base.log import get_logger
from zzol_relay.base.private_access import is_original, require, unsupported

_log = get_logger("zzol_relay.database")

NO_TLS = (
    "TLS is required, but the server does not offer it; turn it on there, or in database_url use ssl_mode=PREFERRED"
)
_TRANSPORTS = {"aiomysql": "_writer", "asyncmy": "_transport"}


def check_pymysql() -> None:
    """Fail early with ``ConfigurationError`` if PyMySQL lacks a private attribute that connections will need."""
    # If PyMySQL was mocked when this module was imported, EncryptedConnection is a mock too and can't be checked.
    if is_original("pymysql", getattr(EncryptedConnection, "__base__", None)):
        _check_connection()


@functools.cache
def _check_connection() -> None:
    unconnected = EncryptedConnection(defer_connect=True, ssl_disabled=True)
    require("PyMySQL", unconnected, "_sock", "_read_timeout", "_write_timeout", "_execute_command", "_read_packet")


def check_encrypted_login() -> None:
    """Raise ``ConfigurationError`` if PyMySQL lacks the method that ``EncryptedConnection`` overrides."""
    if is_original("pymysql", pymysql.connections.Connection):
        require("PyMySQL", pymysql.connections.Connection, "_request_authentication")


class EncryptedConnection(pymysql.Connection):
    """A connection that rejects a server without TLS before sending any credentials."""

    def connect(self, sock: Any = None) -> None:
        check_encrypted_login()
        self._has_checked_server = False
        super().connect(sock)
        if not self._has_checked_server:
            # PyMySQL still has _request_authentication() but didn't call it, so the TLS check was bypassed.
            self.close()
            raise unsupported("PyMySQL", "_request_authentication")

    def _request_authentication(self) -> None:
        if not self.server_capabilities & CLIENT.SSL:  # type: ignore[attr-defined]
            raise pymysql.OperationalError(CR.CR_SSL_CONNECTION_ERROR, NO_TLS)
        self._has_checked_server = True
        super()._request_authentication()  # type: ignore[misc]


def asyncmy_tls_context(arguments: Mapping[str, Any]) -> ssl.SSLContext | None:
    """Return the TLS context that asyncmy would use, or None if it wouldn't use TLS. This doesn't connect."""

    def read() -> ssl.SSLContext | None:
        unconnected = importlib.import_module("asyncmy.connection").Connection(**arguments)
        require("asyncmy", unconnected, "_ssl_context")
        context: ssl.SSLContext | None = unconnected._ssl_context
        return context

    async def read_in_loop() -> ssl.SSLContext | None:
        return read()

    # asyncmy's constructor needs an event loop. Avoid asyncio.run(), which would unset this thread's current loop.
    if running_loop() is not None:
        return read()
    with closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(read_in_loop())


def set_timeouts(connection: Any, seconds: float) -> None:
    """Change a PyMySQL connection's read and write timeouts. Does nothing for mysqlclient, whose timeouts are fixed."""
    for name in ("_read_timeout", "_write_timeout"):
        if hasattr(connection, name):
            setattr(connection, name, seconds)


def send_command(connection: Any, command: int, argument: bytes) -> None:
    """Send a command for which PyMySQL has no method."""
    connection._execute_command(command, argument)


def read_packet(connection: Any) -> bytes:
    packet: bytes = connection._read_packet().get_all_data()
    return packet


def socket_of(driver: Any) -> Any:
    """Return the socket of a PyMySQL, aiomysql or asyncmy connection, or None if it's closed or from another driver."""
    for name in _TRANSPORTS.values():
        if transport := getattr(driver, name, None):
            return transport.get_extra_info("socket")
    library = type(driver).__module__.partition(".")[0]
    if library in _TRANSPORTS and not any(hasattr(driver, name) for name in _TRANSPORTS.values()):
        _warn_of_hidden_socket(library)
    return getattr(driver, "_sock", None)


def has_unsent_bytes(driver: Any) -> bool:
    """Return whether an aiomysql or asyncmy connection has data in the event loop's write buffer (False if unknown)."""
    for name in _TRANSPORTS.values():
        if writer := getattr(driver, name, None):
            transport = writer.transport if isinstance(writer, asyncio.StreamWriter) else writer
            return not transport.is_closing() and bool(transport.get_write_buffer_size())
    return False


@functools.cache
def _warn_of_hidden_socket(library: str) -> None:
    reason = str(unsupported(library, _TRANSPORTS[library]))
    _log.warning("connections get no TCP timeouts, so a vanished server is noticed late", extra={"reason": reason})
