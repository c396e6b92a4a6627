"""Synchronous redis-py clients that have socket timeouts and never retry a command.

By default, redis-py retries a command if its reply is lost, so a single ``xadd`` could add three entries.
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
"""Maximum number of additional connections that ``OpenConnections`` keeps."""
_PIPELINE_SLICE = 50
"""Number of commands per socket write. Redis runs one slice while the next is being encoded."""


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
    """Create a client for one server. It connects on first use.

    ``url`` points to a server or its Sentinels. ``on_lost`` is called if the server doesn't respond, or replies that a
    key may be on another server. If given, ``reply_timeout`` replaces ``timeout`` once the connection is established.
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
    """Send commands as one pipeline, and return a reply or an exception for each, in order.

    Redis errors are returned, never raised. ``NotConnectedError`` means that nothing was sent. Unlike a redis-py
    pipeline, this keeps the replies already received if the connection breaks.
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
    """A pool of open connections, for threads that must not block on connect. Only one thread may call ``open``."""

    def __init__(self, client: redis.Redis) -> None:
        self._pool = client.connection_pool
        self._free: deque[Any] = deque()
        self._closed: deque[Any] = deque()
        self._count = 0
        # The URL's max_connections can make the pool small. Leave half of it to the poller and the other threads.
        self._max_count = min(_MAX_OPEN, self._pool.max_connections // 2)

    def open(self) -> None:
        """Open another connection unless the pool is full. May exceed ``redis_timeout``. Raises ``RedisError``."""
        if self._closed:
            self._closed[0].connect()
            self._free.append(self._closed.popleft())
        elif self._count < self._max_count:
            self._free.append(get_connection(self._pool))
            self._count += 1

    def exchange(self, commands: Sequence[tuple[Any, ...]], seconds: float) -> list[Any] | None:
        """Run a pipeline like the ``exchange`` function, within ``seconds``. Return None if no connection is free."""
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
                # Drop the other connections to this server too, or each would fail to publish another commit's events.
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
                # This must run even if a signal handler raises, or the pool would lose the connection permanently.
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
            # Encode with hiredis directly. redis-py checks the type of every argument, which costs 7 µs per command.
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
        # Replies are still in flight, and the connection's next user would mistake them for its own.
        connection.disconnect()
        raise
    return replies


def _run_pipeline_until(sock: Any, commands: Sequence[tuple[Any, ...]], deadline: float) -> list[Any]:
    """Send commands and read their replies before the deadline.

    This uses the socket directly, because redis-py's timeout restarts whenever part of a reply arrives.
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
