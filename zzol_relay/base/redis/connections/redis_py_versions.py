"""The differences between redis-py 5.2 and later versions."""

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
"""From these versions on, both the synchronous and the asyncio connections have the option."""


class _ParserWithErrorCodes(DefaultParser):  # type: ignore[misc,valid-type]
    """Before 7.2, redis-py drops the code of an error reply. An outage, such as OOM, would look like a bad event."""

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
    """None unless it is connected. redis-py has no public way to it."""
    return connection._sock


def client_options() -> dict[str, Any]:
    """Options for ``Redis.from_url``: errors have a ``status_code``, and maintenance notifications are off."""
    if _VERSION < (7, 2, 1):
        # RESP2 has no notifications here. Turning them off explicitly would break Unix sockets.
        return {"parser_class": _ParserWithErrorCodes}
    from redis.maint_notifications import MaintNotificationsConfig

    return {"maint_notifications_config": MaintNotificationsConfig(enabled=False)}


def get_connection(pool: Any) -> Any:
    """Take a connection from a pool. 5.2 requires a command name, which it ignores. Later versions warn about one."""
    if _VERSION < (5, 3):
        return pool.get_connection("PING")
    return pool.get_connection()


def handshake(connection: Any) -> None:
    """Run redis-py's handshake on a new connection. If Redis is at ``maxclients``, the error says so.

    Since 8.2, redis-py writes several commands before it reads. If Redis has refused the connection, the second write
    fails, and redis-py closes its socket with the refusal unread. A duplicate of the socket can still read it.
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
    """Give the TLS options of a pool that was made from a URL the same meaning in every version."""
    if not issubclass(pool.connection_class, redis.SSLConnection | redis.asyncio.SSLConnection):
        return
    options = pool.connection_kwargs
    if options.get("ssl_cert_reqs") == "none":
        # 6.0 fails unless both checks are off.
        options["ssl_check_hostname"] = False
    else:
        # By default, 5.x accepts a certificate for any host.
        options.setdefault("ssl_check_hostname", True)
    if "ssl_min_version" in options:
        # Older versions leave this number as text.
        options["ssl_min_version"] = ssl.TLSVersion(int(options["ssl_min_version"]))


def version_needed_for(url_option: str) -> str | None:
    """The version to upgrade to, or None if the installed one has this option."""
    needed = _NEWER_URL_OPTIONS.get(url_option, ())
    if needed <= _VERSION:
        return None
    return ".".join(map(str, needed))
