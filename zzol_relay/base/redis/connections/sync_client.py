"""redis-py clients for threads. They never repeat a command, and every call ends within its timeout.

By default redis-py repeats a command whose reply was lost. So one ``xadd`` could add three entries.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import redis
from hiredis import Reader, pack_command
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, RedisError, ResponseError
from redis.retry import Retry

from zzol_relay.base.redis.connections.errors import describe, error_code, is_moved
from zzol_relay.base.redis.connections.failovers import follow_failovers
from zzol_relay.base.redis.connections.redis_py_versions import (
    check_redis_py,
    client_options,
    get_connection,
    handshake,
    normalize_tls_options,
    socket_of,
)
from zzol_relay.base.redis.connections.sentinel import SentinelConnection, SentinelTlsConnection, primary_of
from zzol_relay.base.redis.connections.url import read_url
from zzol_relay.base.redis.untraced_client import UntracedRedis

OnConnect = Callable[[Any], None]
"""Called with each new redis-py connection before its first command. If it raises, connecting fails."""

MAX_CONNECTIONS = 8
"""How many threads may talk to a server at a time."""
_MAX_OPEN = 8
"""How many further connections ``OpenConnections`` keeps."""
_PIPELINE_SLICE = 50
"""Commands per write. Redis works on the first ones while the next are packed."""


class NotConnectedError(RedisConnectionError):
    """There was no connection, so nothing was sent."""


def connect(
    url: str,
    *,
    timeout: float,
    reply_timeout: float | None = None,
    on_connect: OnConnect | None = None,
    on_lost: Callable[[], None] = lambda: None,
) -> redis.Redis:
    """A client for one server; it connects at the first command.

    ``url`` names a server or its Sentinels. ``on_lost`` is called when the server does not answer, or says that another
    one may be responsible. ``reply_timeout`` replaces ``timeout`` once the server has accepted the connection.
    Raises ``ConfigurationError``.
    """
    check_redis_py()
    options: dict[str, Any] = {
        "socket_timeout": reply_timeout or timeout,
        "socket_connect_timeout": timeout,
        "retry": Retry(NoBackoff(), 0),
        "decode_responses": True,
        "max_connections": MAX_CONNECTIONS + _MAX_OPEN,
        "protocol": 2,
        "redis_connect_func": handshake if on_connect is None else _after_handshake(on_connect),
    }
    parts = read_url(url)
    if parts.kind == "sentinel":
        kind = SentinelTlsConnection if parts.login.tls else SentinelConnection
        options |= {"connection_class": kind, "primary": primary_of(parts, timeout)}
    client = UntracedRedis.from_url(parts.node(), **client_options(), **options)
    normalize_tls_options(client.connection_pool)
    follow_failovers(client.connection_pool, url, on_lost)
    return client


def exchange(client: redis.Redis, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
    """Send commands as one pipeline; returns a reply or an exception for each, in their order. Never raises for Redis.

    If the connection breaks, the replies that have arrived are kept. ``NotConnectedError`` says that nothing was sent.
    redis-py's own pipeline would lose those replies.
    """
    pool = client.connection_pool
    try:
        connection = get_connection(pool)
    except (RedisError, OSError) as error:
        failure = NotConnectedError(describe(error))
        return [failure for _ in commands]
    try:
        return _run_pipeline(connection, commands)
    finally:
        pool.release(connection)


class OpenConnections:
    """Connections for threads that must not wait for one to open. Only one thread may call ``open``."""

    def __init__(self, client: redis.Redis) -> None:
        self._pool = client.connection_pool
        self._free: deque[Any] = deque()
        self._closed: deque[Any] = deque()
        self._count = 0

    def open(self) -> None:
        """Open one more, up to a limit. This may take ``redis_timeout`` and longer. Raises ``RedisError``."""
        if self._closed:
            self._closed[0].connect()
            self._free.append(self._closed.popleft())
        elif self._count < _MAX_OPEN:
            self._free.append(get_connection(self._pool))
            self._count += 1

    def exchange(self, commands: Sequence[tuple[Any, ...]], seconds: float) -> list[Any] | None:
        """Like ``exchange``, but for at most ``seconds``. Returns None if no open connection is free."""
        connection = self._take()
        if connection is None:
            return None
        usable = False
        try:
            replies = _run_pipeline_until(socket_of(connection), commands, time.monotonic() + seconds)
            usable = not any(map(is_moved, replies))
            return replies
        except (RedisError, OSError) as error:
            return [error] * len(commands)
        finally:
            if usable:
                self._free.append(connection)
            else:
                self._drop(connection)
                # The others lead to the same server. Each of them would fail another commit.
                while (other := self._take()) is not None:
                    self._drop(other)

    def _take(self) -> Any | None:
        while self._free:
            try:
                connection = self._free.pop()
            except IndexError:
                return None
            is_open = False
            try:
                with suppress(RedisError, OSError):
                    # An idle connection is readable only if the server has closed it.
                    is_open = bool(socket_of(connection)) and not connection.replaced and not connection.can_read()
            finally:
                # Also if the handler of a signal has raised. Otherwise we would have one connection less for ever.
                if not is_open:
                    self._drop(connection)
            if is_open:
                return connection
        return None

    def _drop(self, connection: Any) -> None:
        connection.disconnect()
        self._closed.append(connection)


def _run_pipeline(connection: Any, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
    """Send commands and read their replies."""
    rest = iter(commands)
    replies: list[Any] = []
    sent = 0
    try:
        while batch := list(itertools.islice(rest, _PIPELINE_SLICE)):
            sent += len(batch)
            # redis-py's own packing checks the type of every argument, which takes 7 µs a command.
            connection.send_packed_command([b"".join(map(pack_command, batch))])
        while len(replies) < sent:
            try:
                replies.append(connection.read_response(disconnect_on_error=False))
            except RedisError as error:
                if not error_code(error):
                    raise
                replies.append(error)
    except (RedisError, OSError) as error:
        connection.disconnect()
        replies += [error] * (sent - len(replies))
        replies += [error for _ in rest]
    except BaseException:
        # Replies are still in flight, and the next user of the connection would take them for its own.
        connection.disconnect()
        raise
    return replies


def _run_pipeline_until(sock: Any, commands: Sequence[tuple[Any, ...]], deadline: float) -> list[Any]:
    """Send commands, and read their replies before the deadline.

    Use the socket itself, because the timeout of redis-py begins again with each part of a reply.
    """
    reader = Reader(protocolError=InvalidResponse, replyError=ResponseError, encoding="utf-8")
    replies: list[Any] = []
    sock.settimeout(max(0.0, deadline - time.monotonic()))
    sock.sendall(b"".join(map(pack_command, commands)))
    while len(replies) < len(commands):
        sock.settimeout(max(0.0, deadline - time.monotonic()))
        data = sock.recv(16384)
        if not data:
            raise RedisConnectionError("Redis closed the connection.")
        reader.feed(data)
        while (reply := reader.gets()) is not False:
            replies.append(reply)
    return replies


def _after_handshake(on_connect: OnConnect) -> OnConnect:
    def connected(connection: Any) -> None:
        handshake(connection)
        on_connect(connection)

    return connected
