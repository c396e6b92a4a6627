"""Compatibility helpers for redis-py 5.2 and later."""

from __future__ import annotations

import functools
import re
import ssl
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio
from redis.connection import Connection, DefaultParser
from redis.exceptions import ConnectionError as RedisConnectionError

from zzol_relay.base.private_access import is_original, require
from zzol_relay.base.redis.client_limit import is_client_limit

_VERSION = tuple(map(int, re.findall(r"\d+", redis.__version__)[:3]))
_NEWER_URL_OPTIONS = {
    "ssl_include_verify_flags": (7, 0),
    "ssl_exclude_verify_flags": (7, 0),
    "ssl_ca_path": (7, 2),
    "ssl_password": (7, 2),
}
"""The first redis-py version that supports each option on both synchronous and asyncio connections."""


class _ParserWithErrorCodes(DefaultParser):  # type: ignore[misc,valid-type]
    """Preserves error codes, which redis-py drops before 7.2.

    Without the code, an outage such as OOM would look like a problem with the event.
    """

    @classmethod
    def parse_error(cls, response: str) -> Any:
        error = super().parse_error(response)
        error.status_code = response.partition(" ")[0]
        return error


def check_redis_py() -> None:
    """Raise ``ConfigurationError`` now if ``socket_of`` would fail later."""
    if is_original("redis", Connection):
        _check_connection()


@functools.cache
def _check_connection() -> None:
    require("redis", Connection(protocol=2), "_sock")


def socket_of(connection: Any) -> Any:
    """Return the connection's socket, or None if it's disconnected. redis-py has no public API for this."""
    return connection._sock


def client_options() -> dict[str, Any]:
    """Return ``Redis.from_url`` options that give errors a ``status_code`` and disable maintenance notifications."""
    if _VERSION < (7, 2, 1):
        # These versions don't use notifications with RESP2, and disabling them explicitly would break Unix sockets.
        return {"parser_class": _ParserWithErrorCodes}
    from redis.maint_notifications import MaintNotificationsConfig

    return {"maint_notifications_config": MaintNotificationsConfig(enabled=False)}


def get_connection(pool: Any) -> Any:
    """Check out a connection. redis-py 5.2 requires a dummy command name, while later versions warn if given one."""
    if _VERSION < (5, 3):
        return pool.get_connection("PING")
    return pool.get_connection()


def handshake(connection: Any) -> None:
    """Run redis-py's handshake on a new connection, raising a clear error if Redis has reached ``maxclients``.

    Since 8.2, redis-py writes several commands before reading. If Redis has rejected the connection, the second write
    fails and redis-py closes the socket without reading the reason. We read it from a duplicate of the socket.
    """
    if _VERSION < (8, 2) or isinstance(socket_of(connection), ssl.SSLSocket):
        connection.on_connect()
        return
    with socket_of(connection).dup() as duplicate:
        try:
            connection.on_connect()
        except RedisConnectionError as error:
            is_closed = isinstance(error.__cause__, BrokenPipeError | ConnectionResetError)
            unread = _unread_error(duplicate) if is_closed else ""
            if is_client_limit(unread):
                raise RedisConnectionError(unread) from error
            raise


def _unread_error(closed_socket: Any) -> str:
    with suppress(OSError):
        reply: bytes = closed_socket.recv(256)
        return reply.decode(errors="replace").removeprefix("-ERR ").strip()
    return ""


def normalize_tls_options(pool: Any) -> None:
    """Make the TLS options of a pool created from a URL behave the same in every redis-py version."""
    if not issubclass(pool.connection_class, redis.SSLConnection | redis.asyncio.SSLConnection):
        return
    options = pool.connection_kwargs
    if options.get("ssl_cert_reqs") == "none":
        # redis-py 6.0 fails if certificate verification is off but hostname checking is on.
        options["ssl_check_hostname"] = False
    else:
        # By default, redis-py 5.x accepts a certificate for any host.
        options.setdefault("ssl_check_hostname", True)
    if "ssl_certfile" in options:
        # Without a key file, older asyncio connections ignore the certificate, even if its file also holds the key.
        options.setdefault("ssl_keyfile", options["ssl_certfile"])
    if "ssl_min_version" in options:
        # Older versions leave this number as a string.
        options["ssl_min_version"] = ssl.TLSVersion(int(options["ssl_min_version"]))


def version_needed_for(url_option: str) -> str | None:
    """Return the redis-py version that a URL option requires, or None if no upgrade is needed."""
    needed = _NEWER_URL_OPTIONS.get(url_option, ())
    if needed <= _VERSION:
        return None
    return ".".join(map(str, needed))
