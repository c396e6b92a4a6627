"""asyncio connections to Redis that never retry a command.

The redis-py asyncio client is too expensive here, because each player input takes two round trips. Compared with this
module, redis-py 8.1 uses six times as much CPU time for a pipeline of four XADDs, and four times as much for a read of
four entries. Our connections process replies directly in ``data_received``. They use hiredis to encode commands and
parse replies, and redis-py to interpret the URL.
"""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from typing import Any

import redis.asyncio
from hiredis import Reader, pack_command
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, RedisError, ResponseError

from zzol_relay.base.background.loop_timer import LoopTimer, loop_timeout
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.redis.connections.errors import (
    describe,
    error_code,
    is_generic,
    is_missing_key,
    is_moved,
    is_outage,
)
from zzol_relay.base.redis.connections.failovers import FailoverWatch
from zzol_relay.base.redis.connections.gate import gate_of
from zzol_relay.base.redis.connections.lookups import node_of, primary_query, slot_query
from zzol_relay.base.redis.connections.redis_py_versions import normalize_tls_options
from zzol_relay.base.redis.connections.sentinel import Primary, primary_of
from zzol_relay.base.redis.connections.sockets import connect_to
from zzol_relay.base.redis.connections.tls_contexts import shared_context
from zzol_relay.base.redis.connections.url import Address, read_url
from zzol_relay.base.redis.formats import FORMAT_ERROR_CODE, UnknownFormatError

Command = tuple[Any, ...]
"""The name and arguments of a Redis command: str, bytes or int."""


class Connector:
    """Opens connections to the server that holds ``key``.

    That is the server in the URL, the primary reported by Sentinel, or the cluster node that owns the key. The lookup
    is repeated for each connection, so new connections follow failovers and slot migrations.
    """

    def __init__(self, url: str, *, timeout: float, key: str = "") -> None:
        self._url = url
        self._gate = gate_of(url)
        self._timeout = timeout
        self._locate: Callable[[], Awaitable[Address]] | None = None
        self._primary: Primary | None = None
        parts = read_url(url)
        if parts.kind == "sentinel":
            self._primary = primary_of(parts, timeout)
            self._locate = primary_query(self._primary).run
        elif parts.kind == "cluster":
            self._locate = functools.partial(node_of, key, slot_query(parts, timeout))
        # Let redis-py interpret the URL, so that it means the same here as in ``sync_client``.
        self._pool = redis.asyncio.ConnectionPool.from_url(parts.node())
        normalize_tls_options(self._pool)

    async def open(self) -> Connection:
        """Connect and log in. Raises ``OSError`` (also on timeout) or ``RedisError``."""
        if reason := self._gate.reason:
            raise RedisConnectionError(reason)
        self._gate.was_used = True
        async with loop_timeout(self._timeout):
            address = None if self._locate is None else await self._locate()
            # This redis-py connection is never opened. It only provides the parsed URL options.
            options: Any = self._pool.make_connection()
            loop = asyncio.get_running_loop()
            protocol = functools.partial(Connection, FailoverWatch(self._url))
            if hasattr(options, "path"):
                _, connection = await loop.create_unix_connection(protocol, options.path)
            else:
                host, port = address or (options.host, options.port)
                tls = None
                if hasattr(options, "ssl_context"):
                    tls = shared_context(self._pool.connection_kwargs, options.ssl_context.get)
                transport, connection = await connect_to(host, port, protocol, tls, self._timeout)
                if self._primary is not None:
                    has_moved = functools.partial(self._primary.has_moved_from, (host, port))
                    connection.replaced = lambda: has_moved() or bool(self._gate.reason)
                if options.socket_keepalive:
                    _keep_alive(transport.get_extra_info("socket"), options.socket_keepalive_options)
            try:
                await connection.log_in(
                    options.username, options.password, options.db, self._timeout, options.client_name
                )
            except BaseException:
                connection.close()
                raise
            return connection


class Connection(asyncio.Protocol):
    """A connection to one server, created by ``Connector.open``.

    Only one *exchange* (a pipeline of commands and their replies) can run at a time. To send commands without waiting
    for earlier replies, use ``listen`` and ``write``.
    """

    def __init__(self, watch: FailoverWatch) -> None:
        self.replaced: Callable[[], bool] = watch.replaced
        """Whether another server has become the primary since the connection was opened."""
        self._reader = Reader(protocolError=InvalidResponse, replyError=watch.error_reply)
        self._on_reply: Callable[[Any], None] | None = None
        self._done: asyncio.Future[None] | None = None
        self._failure: BaseException | None = None
        self._expected = 0
        self._on_replies: Callable[[list[Any]], None] = _unexpected
        self._on_failure: Callable[[BaseException], None] | None = None

    @property
    def failed(self) -> bool:
        """Whether the connection is unusable because it closed, got an unexpected reply or leads to an old primary."""
        return self._failure is not None or self.replaced()

    async def log_in(
        self, username: str | None, password: str | None, db: int | str, timeout: float, name: str | None = None
    ) -> None:
        """Authenticate and select the database. Raises redis-py's ``ConnectionError`` if Redis refuses."""
        commands: list[Command] = []
        if username or password:
            commands.append(("AUTH", username, password or "") if username else ("AUTH", password))
        if name:
            commands.append(("CLIENT", "SETNAME", name))
        if int(db):
            commands.append(("SELECT", int(db)))
        # Identify the library in CLIENT LIST, if the Redis version and ACLs allow it. Even an error reply is useful,
        # because it proves that Redis is responsive before we send an event.
        commands.append(("CLIENT", "SETINFO", "LIB-NAME", "zzol-relay"))
        replies: list[Any] = []
        try:
            await self.exchange(pack(commands), len(commands), replies, timeout)
        except (RedisError, OSError):
            _raise_at_client_limit(replies)
            raise
        _raise_at_client_limit(replies)
        for reply in replies[:-1]:
            if isinstance(reply, ResponseError):
                raise RedisConnectionError(describe(reply))

    async def ask(self, commands: Sequence[Command], timeout: float) -> list[Any]:
        """Send commands and return their replies, including error replies. See ``exchange`` for exceptions."""
        replies: list[Any] = []
        if commands:
            await self.exchange(pack(commands), len(commands), replies, timeout)
        return replies

    async def exchange(self, packed: bytes, count: int, replies: list[Any], timeout: float) -> None:
        """Send ``count`` packed commands and append each reply to ``replies`` as it arrives.

        This lets the caller keep the replies received before a failure. Raises ``OSError`` (including timeouts) or
        ``RedisError``. The caller must close the connection after any exception or cancellation.
        """

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) == count:
                self._finish(None)

        # LoopTimer is cheaper than loop_timeout().
        timer = LoopTimer(timeout, lambda: self._finish(TimeoutError()))
        try:
            await self._run(on_reply, packed)
        finally:
            timer.cancel()

    async def request_loop(
        self, commands: Sequence[Command], on_replies: Callable[[list[Any]], bool], silence: float
    ) -> None:
        """Run a request-reply loop, starting with ``commands`` and passing each round of replies to ``on_replies``.

        To continue, ``on_replies`` calls ``send`` with the next commands and returns True. To stop, it returns False.
        Its exceptions propagate to the caller. Raises ``TimeoutError`` if a round takes more than ``silence`` seconds,
        as well as the same exceptions as ``exchange``.
        """
        self._expected = len(commands)
        replies: list[Any] = []

        def on_reply(reply: Any) -> None:
            nonlocal replies
            replies.append(reply)
            if len(replies) < self._expected:
                return
            complete = replies
            replies = []
            if not on_replies(complete):
                self._finish(None)
            timer.started = timer.now()

        # A single timer that checks periodically is cheaper than a new timer for each reply.
        timer = LoopTimer(silence, lambda: self._finish(TimeoutError(f"no answer for {silence:g} s")))
        try:
            await self._run(on_reply, pack(commands))
        finally:
            timer.cancel()

    def send(self, commands: Sequence[Command]) -> None:
        """Send the next round of commands. Call this only from the ``on_replies`` callback of ``request_loop``."""
        self._expected = len(commands)
        self._transport.write(pack(commands))

    def listen(self, on_replies: Callable[[list[Any]], None], on_failure: Callable[[BaseException], None]) -> None:
        """Register ``on_replies`` to receive the replies that arrive outside an exchange.

        ``on_failure`` is called once if ``on_replies`` raises or the connection fails, but never after ``close``.
        """
        self._on_replies = on_replies
        self._on_failure = on_failure

    def write(self, packed: bytes) -> None:
        """Send packed commands without waiting. Their replies go to the callback registered with ``listen``."""
        self._transport.write(packed)

    def close(self) -> None:
        """Close the connection immediately, discarding any unsent data."""
        self._on_replies = _unexpected
        self._on_failure = None
        self._failure = self._failure or RedisConnectionError("The connection was closed.")
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: Any = transport

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        if self._done is None:
            self._pass_on()
            return
        try:
            while self._on_reply is not None:
                reply = self._reader.gets()
                if reply is False:
                    break
                self._on_reply(reply)
        except Exception as error:
            self._finish(error)

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(error or RedisConnectionError("Redis closed the connection."))

    def _pass_on(self) -> None:
        replies = []
        try:
            while (reply := self._reader.gets()) is not False:
                replies.append(reply)
            self._on_replies(replies)
        except Exception as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._finish(self._failure)
        on_failure = self._on_failure
        self._on_replies = _unexpected
        self._on_failure = None
        if on_failure is not None:
            on_failure(self._failure)

    async def _run(self, on_reply: Callable[[Any], None], packed: bytes) -> None:
        if self._failure is not None:
            raise self._failure
        self._done = asyncio.get_running_loop().create_future()
        self._on_reply = on_reply
        self._transport.write(packed)
        try:
            await self._done
        finally:
            self._on_reply = None
            self._done = None

    def _finish(self, error: BaseException | None) -> None:
        self._on_reply = None
        if self._done is not None and not self._done.done():
            if error is None:
                self._done.set_result(None)
            else:
                self._done.set_exception(error)


class AsyncClient:
    """Sends commands over a single connection to the server that holds ``key``.

    The client connects on first use, and reconnects after a failure or when another server takes over. Concurrent calls
    run one at a time.
    """

    def __init__(self, url: str, *, timeout: float, key: str = "") -> None:
        self._connector = Connector(url, timeout=timeout, key=key)
        self._new_client = functools.partial(AsyncClient, url, timeout=timeout, key=key)
        self._timeout = timeout
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls = 0
        """How many calls hold or wait for the lock."""

    @property
    def is_busy(self) -> bool:
        return self._calls > 0

    async def execute(self, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Run the commands as one pipeline and return their replies. A "no such key" error becomes None.

        ``wait`` extends the timeout by that many seconds. Raises ``BrokerUnavailableError`` if Redis doesn't respond or
        reports an outage. Otherwise, the first error reply is raised as ``ResponseError``.
        """
        return results_of(await self.ask(*commands, wait=wait))

    async def ask(self, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Run commands like ``execute``, but return error replies instead of raising them."""
        owner = self._loop
        is_in_use = self._calls > 0 or self._connection is not None
        if is_in_use and owner is not None and owner is not asyncio.get_running_loop() and owner.is_running():
            # Another thread's event loop owns the connection, as when a def handler calls the hub in asyncio.run().
            with closing(self._new_client()) as client:
                return await client.ask(*commands, wait=wait)
        self._calls += 1
        try:
            self._reset_if_loop_changed()
            return await self._ask(commands, wait)
        finally:
            self._calls -= 1

    async def _ask(self, commands: Sequence[Command], wait: float) -> list[Any]:
        async with self._lock:
            try:
                if self._connection is None or self._connection.failed:
                    self.close()
                    self._connection = await self._connector.open()
                replies = await self._connection.ask(commands, self._timeout + wait)
                if any(is_moved(reply) for reply in replies if isinstance(reply, ResponseError)):
                    self.close()
                return replies
            except (RedisError, OSError) as error:
                self.close()
                raise BrokerUnavailableError(f"Redis cannot be reached: {describe(error)}") from error
            except BaseException:
                # A reply may still arrive, and would be mistaken for the next command's reply.
                self.close()
                raise

    async def run(self, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Run commands like ``execute``, but raise ``BrokerError`` instead of ``ResponseError``."""
        try:
            return await self.execute(*commands, wait=wait)
        except ResponseError as error:
            raise BrokerError(f"Redis refused a command: {describe(error)}") from error

    def close(self) -> None:
        """Close the connection."""
        connection = self._connection
        self._connection = None
        # A closed event loop can't close its sockets, so leave them to the garbage collector.
        if connection is not None and not (self._loop and self._loop.is_closed()):
            connection.close()

    def _reset_if_loop_changed(self) -> None:
        """Discard the connection and lock if the relay restarted on another event loop, where they wouldn't work."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self.close()
            self._loop = loop
            self._lock = asyncio.Lock()


def _raise_at_client_limit(replies: list[Any]) -> None:
    """Raise a connection error if Redis has reached ``maxclients``.

    The rejection may arrive before we send our first command, or appear to be that command's reply.
    """
    if replies and isinstance(replies[0], ResponseError) and is_generic(replies[0]) and is_client_limit(replies[0]):
        raise RedisConnectionError(describe(replies[0]))


def _unexpected(replies: list[Any]) -> None:
    _raise_at_client_limit(replies)
    # Fail the connection, or this reply could be mistaken for the next command's reply.
    raise RedisConnectionError("Redis sent an unexpected reply.")


def _keep_alive(connected: Any, options: Mapping[int, int]) -> None:
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in options.items():
        connected.setsockopt(socket.IPPROTO_TCP, option, value)


def pack(commands: Sequence[Command]) -> bytes:
    """Encode commands in the Redis wire protocol."""
    return b"".join(map(pack_command, commands))


def results_of(replies: list[Any]) -> list[Any]:
    """Like ``checked``, but raise the relay's own exceptions for an outage or an unknown format."""
    try:
        return checked(replies)
    except ResponseError as error:
        if error_code(error) == FORMAT_ERROR_CODE:
            raise UnknownFormatError(str(error).removeprefix(f"{FORMAT_ERROR_CODE} ")) from None
        if is_outage(error):
            raise BrokerUnavailableError(f"Redis refuses commands: {describe(error)}") from error
        raise


def checked(replies: list[Any]) -> list[Any]:
    """Return the replies with "no such key" errors replaced by None. Raise any other error reply."""
    for index, reply in enumerate(replies):
        if isinstance(reply, ResponseError):
            if not is_missing_key(reply):
                raise reply
            replies[index] = None
    return replies
