"""asyncio connections to Redis. They never repeat a command.

They do not use the asyncio client of redis-py, because each input of a player takes two round trips. With redis-py 8.1,
a pipeline of four XADDs costs six times as much CPU time as here, and a read of four entries four times as much. These
connections take replies in the callback that receives them. hiredis packs and parses, and redis-py reads the URL.
"""

from __future__ import annotations

import asyncio
import functools
import ipaddress
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import redis.asyncio
from hiredis import Reader, pack_command
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import InvalidResponse, RedisError, ResponseError

from zzol_relay.base.background.loop_timer import LoopTimer, loop_timeout
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.redis.connections.cluster import ClusterNodes
from zzol_relay.base.redis.connections.errors import describe, error_code, is_moved, is_outage
from zzol_relay.base.redis.connections.failovers import FailoverWatch
from zzol_relay.base.redis.connections.redis_py_versions import normalize_tls_options
from zzol_relay.base.redis.connections.sentinel import Primary, primary_of
from zzol_relay.base.redis.connections.url import Address, read_url
from zzol_relay.base.redis.formats import REFUSED, UnknownFormatError

Command = tuple[Any, ...]
"""The name and arguments of a Redis command: str, bytes or int."""

ProtocolT = TypeVar("ProtocolT", bound=asyncio.BaseProtocol)

_lookup_threads = ThreadPool("lookup", 8)
"""They resolve host names. asyncio would use the event loop's default executor, which is the application's."""


class Connector:
    """Opens connections to the server that holds ``key``.

    This is the server in the URL, or the primary that Sentinel names, or the node that holds the key in a cluster. It
    is looked up for each connection, so a new connection follows a failover or a moved slot.
    """

    def __init__(self, url: str, *, timeout: float, key: str = "") -> None:
        self._url = url
        self._timeout = timeout
        self._locate: Callable[[], Address] | None = None
        self._thread = ThreadPool("locate")
        self._primary: Primary | None = None
        parts = read_url(url)
        if parts.kind == "sentinel":
            self._primary = primary_of(parts, timeout)
            self._locate = self._primary.ask
        elif parts.kind == "cluster":
            nodes = ClusterNodes(parts, timeout)

            def locate() -> Address:
                nodes.refresh()
                return nodes.primary(key)

            self._locate = locate
        # redis-py reads the URL, so that it means the same here as for the clients of ``sync_client``.
        self._pool = redis.asyncio.ConnectionPool.from_url(parts.node())
        normalize_tls_options(self._pool)

    async def open(self) -> Connection:
        """Connect and log in. Raises ``OSError`` (also on timeout) or ``RedisError``."""
        async with loop_timeout(self._timeout):
            address = None if self._locate is None else await self._thread.run(self._locate)
            # Never connected: it only holds what the URL says.
            options: Any = self._pool.make_connection()
            loop = asyncio.get_running_loop()
            protocol = functools.partial(Connection, FailoverWatch(self._url))
            if hasattr(options, "path"):
                _, connection = await loop.create_unix_connection(protocol, options.path)
            else:
                host, port = address or (options.host, options.port)
                tls = options.ssl_context.get() if hasattr(options, "ssl_context") else None
                transport, connection = await _connect_to(host, port, protocol, tls)
                if self._primary is not None:
                    connection.replaced = functools.partial(self._primary.has_left, (host, port))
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
    """One connection to one server. ``Connector.open`` makes it.

    One exchange runs at a time. To send without waiting for earlier replies, use ``listen`` and ``write``.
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
        """Whether the connection cannot be used any more: it was closed or replaced, or got an unexpected reply."""
        return self._failure is not None or self.replaced()

    async def log_in(
        self, username: str | None, password: str | None, db: int | str, timeout: float, name: str | None = None
    ) -> None:
        """Authenticate and choose the database. Raises ``ConnectionError`` (redis-py's) if Redis refuses."""
        commands: list[Command] = []
        if username or password:
            commands.append(("AUTH", username, password or "") if username else ("AUTH", password))
        if name:
            commands.append(("CLIENT", "SETNAME", name))
        if int(db):
            commands.append(("SELECT", int(db)))
        # Names us in CLIENT LIST, if this Redis and our user allow it. Any reply shows that Redis is not hanging,
        # before an event is sent.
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
        """Send commands and return a reply for each. Error replies are returned, not raised. Raises as ``exchange``."""
        replies: list[Any] = []
        if commands:
            await self.exchange(pack(commands), len(commands), replies, timeout)
        return replies

    async def exchange(self, packed: bytes, count: int, replies: list[Any], timeout: float) -> None:
        """Send ``count`` packed commands and append each reply to ``replies`` as it arrives.

        So you have the replies that came before a failure. Raises ``OSError`` (also on timeout) or ``RedisError``.
        Close the connection after any exception, and after a cancellation.
        """

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) == count:
                self._finish(None)

        # loop_timeout() would cost more.
        timer = LoopTimer(timeout, lambda: self._finish(TimeoutError()))
        try:
            await self._run(on_reply, packed)
        finally:
            timer.cancel()

    async def follow(
        self, commands: Sequence[Command], on_replies: Callable[[list[Any]], bool], silence: float
    ) -> None:
        """Send ``commands`` and call ``on_replies`` with their replies, again and again.

        ``on_replies`` calls ``send`` with the next commands and returns True to go on, or returns False to end. Raises
        what it raises, ``TimeoutError`` if nothing arrives for ``silence`` seconds, and otherwise as ``exchange``.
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

        # One timer that checks periodically costs less than one for each reply.
        timer = LoopTimer(silence, lambda: self._finish(TimeoutError(f"no answer for {silence:g} s")))
        try:
            await self._run(on_reply, pack(commands))
        finally:
            timer.cancel()

    def send(self, commands: Sequence[Command]) -> None:
        """Send the next commands. Call this only in ``on_replies`` of ``follow``."""
        self._expected = len(commands)
        self._transport.write(pack(commands))

    def listen(self, on_replies: Callable[[list[Any]], None], on_failure: Callable[[BaseException], None]) -> None:
        """Pass on the replies that arrive outside of an exchange.

        ``on_failure`` is called once if ``on_replies`` raises or the connection fails, but not after ``close``.
        """
        self._on_replies = on_replies
        self._on_failure = on_failure

    def write(self, packed: bytes) -> None:
        """Send packed commands, whose replies go to ``on_replies`` of ``listen``."""
        self._transport.write(packed)

    def close(self) -> None:
        """Close the connection at once."""
        self._on_replies = _unexpected
        self._on_failure = None
        self._failure = self._failure or RedisConnectionError("The connection was closed.")
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """asyncio calls this."""
        self._transport: Any = transport

    def data_received(self, data: bytes) -> None:
        """asyncio calls this."""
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
        """asyncio calls this."""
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
    """Sends commands to the server that holds ``key``, over one connection.

    It connects at the first command, and again after a failure or when another server has taken over. Concurrent calls
    wait for each other.
    """

    def __init__(self, url: str, *, timeout: float, key: str = "") -> None:
        self._connector = Connector(url, timeout=timeout, key=key)
        self._timeout = timeout
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None

    async def execute(self, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Run the commands in one exchange and return a reply for each; None if there is no such key.

        ``wait`` is how many seconds Redis may take longer than the timeout. Raises the first error reply
        (``ResponseError``), and ``BrokerUnavailableError`` if Redis does not answer or refuses every command.
        """
        self._follow_loop()
        async with self._lock:
            try:
                if self._connection is None or self._connection.failed:
                    self.close()
                    self._connection = await self._connector.open()
                return checked(await self._connection.ask(commands, self._timeout + wait))
            except ResponseError as error:
                if is_moved(error):
                    self.close()
                if error_code(error) == REFUSED:
                    raise UnknownFormatError(str(error).removeprefix(f"{REFUSED} ")) from None
                if is_outage(error):
                    raise BrokerUnavailableError(f"Redis refuses commands: {describe(error)}") from error
                raise
            except (RedisError, OSError) as error:
                self.close()
                raise BrokerUnavailableError(f"Redis cannot be reached: {describe(error)}") from error
            except BaseException:
                # A reply may still arrive, and the next command would take it for its own.
                self.close()
                raise

    async def run(self, *commands: Command, wait: float = 0.0) -> list[Any]:
        """Like ``execute``, for callers that expect no error reply: it raises ``BrokerError`` for those too."""
        try:
            return await self.execute(*commands, wait=wait)
        except ResponseError as error:
            raise BrokerError(f"Redis refused a command: {describe(error)}") from error

    def close(self) -> None:
        """Close the connection."""
        connection = self._connection
        self._connection = None
        # A closed event loop cannot close its sockets. The garbage collector does.
        if connection is not None and not (self._loop and self._loop.is_closed()):
            connection.close()

    def _follow_loop(self) -> None:
        """A relay may start again on another event loop, where the connection and the lock would not work."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self.close()
            self._loop = loop
            self._lock = asyncio.Lock()


def _raise_at_client_limit(replies: list[Any]) -> None:
    """Raise if Redis is at ``maxclients``.

    The refusal may arrive before our first command, or look like the reply to it.
    """
    if replies and isinstance(replies[0], ResponseError) and is_client_limit(replies[0]):
        raise RedisConnectionError(describe(replies[0]))


def _unexpected(replies: list[Any]) -> None:
    _raise_at_client_limit(replies)
    # The next command would take it for its own reply.
    raise RedisConnectionError("Redis sent an unexpected reply.")


def _keep_alive(connected: Any, options: Mapping[int, int]) -> None:
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in options.items():
        connected.setsockopt(socket.IPPROTO_TCP, option, value)


def pack(commands: Sequence[Command]) -> bytes:
    """The commands as Redis reads them."""
    return b"".join(map(pack_command, commands))


def checked(replies: list[Any]) -> list[Any]:
    """The replies, with None for a key that does not exist. Raises any other error reply."""
    for index, reply in enumerate(replies):
        if isinstance(reply, ResponseError):
            if "no such key" not in str(reply):
                raise reply
            replies[index] = None
    return replies


async def _connect_to(
    host: str, port: int, protocol: Callable[[], ProtocolT], tls: ssl.SSLContext | None
) -> tuple[asyncio.Transport, ProtocolT]:
    """Like ``loop.create_connection``. It tries each address of the host, and raises the ``OSError`` of the last."""
    loop = asyncio.get_running_loop()
    failure = OSError(f"{host} has no address")
    for address in await _addresses(host, port):
        try:
            return await loop.create_connection(protocol, address, port, ssl=tls, server_hostname=host if tls else None)
        except ssl.SSLError:
            # The server has answered. The refusal of another address would hide what is wrong.
            raise
        except OSError as error:
            failure = error
    raise failure


async def _addresses(host: str, port: int) -> list[str]:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        found = await _lookup_threads.run(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        # This keeps the interface of a link-local address.
        return [socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, address in found]
    return [host]
