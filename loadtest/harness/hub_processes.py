"""Server and client processes for the hub benchmarks.

The clients do as little work as possible, so that they can share two cores with the server. Each message carries its
send time in nanoseconds, which is also its ID within its room. The server process measures its own CPU time.
"""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import itertools
import re
import socket
import time
import urllib.parse
from array import array
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psutil
import redis.asyncio
from websockets.asyncio.server import Server, ServerConnection, broadcast, serve

from game_server.runtime import event_loop_factory
from loadtest.harness.listener import listening
from loadtest.harness.measuring import percentile
from zzol_relay import Relay, Stream, TelemetryEvent
from zzol_relay.hub import Grant, Limits, Member, Rules
from zzol_relay.hub.rooms import room as hub_room
from zzol_relay.loadtest.processes import Processes
from zzol_relay.telemetry import HubClosed

__all__ = [
    "EVENTS",
    "HTTP_STREAM",
    "JSON",
    "KEY",
    "PLAIN",
    "PROTOBUF",
    "SSE",
    "Dialect",
    "Received",
    "ServerUsage",
    "big_room_server",
    "broadcast_server",
    "clients",
    "count_duplicates",
    "http_server",
    "hub_server",
    "loop_name",
    "publish",
    "receive_all",
    "require_exactly_once",
    "server_usage",
]

KEY = "zzol:{room:0}"
_STREAM = Stream(name="room", retention=0)

_SENT = re.compile(rb'"t":(\d{19})')


class ServerUsage(NamedTuple):
    """CPU seconds and memory in KiB of a server process, and how many clients it has dropped."""

    cpu: float
    resident_kib: int
    dropped: int


@dataclasses.dataclass(slots=True)
class Received:
    """The clients' message count, each message's latency in milliseconds, and the time when receiving finished."""

    count: int
    latencies: list[float]
    finished: float = 0.0

    def percentile(self, share: float) -> float:
        """Return a latency percentile, or 0 if nothing was received."""
        return percentile(self.latencies, share) if self.latencies else 0.0


def loop_name() -> str:
    """Return the name of the servers' event loop. They use uvloop if it is installed, as most deployments do."""
    return "asyncio" if event_loop_factory() is None else "uvloop"


def server_usage(server: Processes) -> ServerUsage:
    """Ask a server process for its resource usage."""
    return ServerUsage(*server.ask("usage")[0])


def receive_all(clients: Processes, wanted: int, timeout: float) -> Received:
    """Wait up to ``timeout`` seconds for the clients to receive ``wanted`` messages, then collect the latencies."""
    deadline = time.perf_counter() + timeout
    while sum(clients.ask("count")) < wanted and time.perf_counter() < deadline:
        time.sleep(0.01)
    finished = time.perf_counter()
    each: list[Received] = clients.ask("take", 60.0)
    return Received(sum(one.count for one in each), [latency for one in each for latency in one.latencies], finished)


def count_duplicates(clients: Processes) -> int:
    """Return how often a client has received a message that it already had."""
    return sum(len(ids) - len(set(ids)) for process in clients.ask("ids", 60.0) for _, ids in process)


def require_exactly_once(clients: Processes, received: Received, wanted: int) -> None:
    """Raise ``RuntimeError`` unless ``wanted`` messages were delivered, none of them twice to the same client."""
    duplicates = count_duplicates(clients)
    if duplicates or received.count != wanted:
        raise RuntimeError(f"expected {wanted} deliveries, but got {received.count} (duplicates: {duplicates})")


# Servers


def hub_server(
    pipe: Connection,
    number: int,
    database_url: str,
    redis_url: str,
    port: int = 0,
    stream: Stream = _STREAM,
    history: int | None = None,
) -> None:
    """Serve the relay's hub with the websockets library. Any client may subscribe and publish."""
    dropped: list[str] = []

    def observe(event: TelemetryEvent) -> None:
        if isinstance(event, HubClosed) and event.reason != "left":
            dropped.append(event.reason)

    @asynccontextmanager
    async def running() -> AsyncIterator[Server]:
        relay = Relay(database_url, [stream], redis_url=redis_url, worker=False, observers=[observe])

        async def forward(member: Member, data: Any) -> None:
            await relay.publish(member.channel, "message", data)

        async with (
            relay.hub("room", tokens=None, publish=forward, rules={"room": Rules(history=history)}) as hub,
            serve(hub.websocket_handler, "127.0.0.1", port, backlog=2048, **hub.websocket_options) as server,
        ):
            yield server

    _serve(pipe, running, lambda: len(dropped))


def big_room_server(
    pipe: Connection, number: int, database_url: str, redis_url: str, per_user: str | None, in_turns: bool
) -> None:
    """Serve a hub for big rooms. The first four members are users ``p0`` to ``p3``, and the rest are anonymous.

    If ``in_turns`` is false, the hub writes to all of a room's members at once, which serves as a baseline.
    """
    if not in_turns:
        hub_room._MAX_IMMEDIATE_MEMBERS = Limits().connections
    seats = itertools.count()

    def subscribe(member: Member) -> bool:
        seat = next(seats)
        if seat < 4:
            member.take_grant(Grant(f"p{seat}", member.channel))
        return True

    @asynccontextmanager
    async def running() -> AsyncIterator[Server]:
        relay = Relay(database_url, [_STREAM], redis_url=redis_url, worker=False)
        limits = Limits(room_connections=Limits().connections, ping_interval=3600)
        rules = {"room": Rules(subscribe="anyone", per_user=per_user)}
        async with (
            relay.hub("room", tokens=None, subscribe=subscribe, rules=rules, limits=limits) as hub,
            serve(hub.websocket_handler, "127.0.0.1", 0, backlog=2048, **hub.websocket_options) as server,
        ):
            yield server

    _serve(pipe, running, lambda: 0)


def http_server(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Serve the hub's HTTP transports, using the same listener as ``zzol-relay serve``."""

    @asynccontextmanager
    async def running() -> AsyncIterator[asyncio.Server]:
        relay = Relay(database_url, [_STREAM], redis_url=redis_url, worker=False, http_transports=True)
        # Use a long ping interval, because the benchmark's HTTP clients don't answer pings.
        hub = relay.hub("room", tokens=None, limits=Limits(ping_interval=3600))
        async with hub, listening(hub, socket.create_server(("127.0.0.1", 0))) as listener:
            yield listener.servers[0]

    _serve(pipe, running, lambda: 0)


def broadcast_server(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Run a typical hand-written server as a baseline: XREAD, then ``websockets.broadcast`` to each entry's room."""
    rooms: dict[str, set[ServerConnection]] = {}

    async def read(client: Any, last: str) -> None:
        while True:
            for _, entries in await client.xread({KEY: last}, count=500, block=1000) or ():
                for entry_id, fields in entries:
                    last = entry_id
                    members = rooms.get(fields[b"subject"].decode().partition(":")[2])
                    if members:
                        broadcast(members, fields[b"data"].decode())
            await asyncio.sleep(0)

    async def handle(websocket: ServerConnection) -> None:
        members = rooms.setdefault(_room(websocket), set())
        members.add(websocket)
        await websocket.wait_closed()
        members.discard(websocket)

    @asynccontextmanager
    async def running() -> AsyncIterator[Server]:
        client = redis.asyncio.Redis.from_url(redis_url, socket_timeout=None)
        newest: Any = await client.xrevrange(KEY, count=1)
        task = asyncio.create_task(read(client, newest[0][0].decode() if newest else "0-0"))
        async with serve(handle, "127.0.0.1", 0, compression=None, max_size=16 * 1024) as server:
            yield server
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await client.aclose()

    _serve(pipe, running, lambda: 0)


def _room(websocket: ServerConnection) -> str:
    assert websocket.request is not None
    return websocket.request.path.partition("room=")[2]


def _serve(pipe: Connection, running: Callable[[], Any], dropped: Callable[[], int]) -> None:
    """Run a server and send its port to the parent. Reply to each message with usage data until the pipe closes."""
    process = psutil.Process()

    def usage(message: object) -> None:
        pipe.send((time.process_time(), process.memory_info().rss // 1024, dropped()))

    async def main() -> None:
        async with running() as server:
            gc.collect()
            gc.freeze()
            pipe.send(server.sockets[0].getsockname()[1])
            await _answer(pipe, usage)

    with asyncio.Runner(loop_factory=event_loop_factory()) as runner:
        runner.run(main())


async def _answer(pipe: Connection, answer: Callable[[object], None]) -> None:
    """Call ``answer`` for each message, until the parent closes the pipe."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def readable() -> None:
        try:
            message = pipe.recv()
        except EOFError:
            loop.remove_reader(pipe.fileno())
            ended.set()
        else:
            answer(message)

    loop.add_reader(pipe.fileno(), readable)
    await ended.wait()


# Clients


def _entry(room: str, number: int, data: bytes) -> dict[Any, Any]:
    return {
        "specversion": "1.0", "id": f"01a22fd8-3bfd-7047-bd62-{number:012d}", "type": "move", "source": "bench",
        "subject": f"room:{room}", "time": "2026-01-01T00:00:00.000000Z", "datacontenttype": "application/json",
        "data": data,
    }  # fmt: skip


class Dialect(NamedTuple):
    """The minimum protocol that a client needs to join and stay in a room, plus the server's stream entry format."""

    hello: Callable[[bytes], bytes] | None = None
    """Builds the client's first message from the channel name."""
    welcome: bytes = b""
    """A substring that identifies the server's confirmation that the client has joined."""
    ping: bytes | None = None
    pong: bytes = b""
    subprotocol: str = ""
    """The WebSocket subprotocol to request. If set, the client sends binary frames."""
    path: str = "/?room="
    entry: Callable[[str, int, bytes], dict[Any, Any]] = _entry
    request: Callable[[bytes], bytes] | None = None
    """Builds the HTTP request from the channel name. None for WebSocket clients."""


def _json_hello(channel: bytes) -> bytes:
    return b'{"id":1,"connect":{}}\n{"id":2,"subscribe":{"channel":"%b"}}' % channel


def _protobuf_hello(channel: bytes) -> bytes:
    """Encode the same connect and subscribe commands as ``_json_hello``, in Protobuf."""
    size = len(channel)
    return b"\x04\x08\x01\x22\x00%c\x08\x02\x2a%c\x0a%c%b" % (size + 6, size + 2, size, channel)


def _http_stream_request(channel: bytes) -> bytes:
    body = _json_hello(channel)
    head = b"POST /connection/http_stream HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % len(body)
    return head + body


def _sse_request(channel: bytes) -> bytes:
    commands = urllib.parse.quote(_json_hello(channel)).encode()
    return b"GET /connection/sse?cf_connect=%b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % commands


def _events_request(channel: bytes) -> bytes:
    return b"GET /connection/events?channel=%b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % channel


HTTP_STREAM = Dialect(welcome=b'"subscribe"', request=_http_stream_request)
SSE = Dialect(welcome=b'"subscribe"', request=_sse_request)
EVENTS = Dialect(welcome=b"zzol:subscribed", request=_events_request)
PLAIN = Dialect()
JSON = Dialect(_json_hello, b'"subscribe"', b"{}", b"{}")
PROTOBUF = Dialect(_protobuf_hello, b"\x08\x02\x32", b"\0", b"\0", "centrifuge-protobuf")


class _Client(asyncio.Protocol):
    """A minimal WebSocket client with its own frame parser. A ``deaf`` client stops reading once it has joined."""

    def __init__(self, dialect: Dialect, room: str, latencies: list[float], deaf: bool) -> None:
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.deaf = deaf
        self._dialect = dialect
        self.room = room
        self.ids = array("q")
        self._latencies = latencies
        self._opcode = 0x82 if dialect.subprotocol else 0x81
        self._upgraded = False
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        offer = self._dialect.subprotocol and f"Sec-WebSocket-Protocol: {self._dialect.subprotocol}\r\n"
        transport.write(
            f"GET {self._dialect.path}{self.room} HTTP/1.1\r\nHost: 127.0.0.1\r\n"
            f"Upgrade: websocket\r\nConnection: Upgrade\r\n{offer}"
            "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )

    def data_received(self, data: bytes) -> None:
        now = time.time_ns()
        data = self._rest = self._rest + data
        if not self._upgraded:
            head, end, data = data.partition(b"\r\n\r\n")
            if not end:
                return
            assert head.startswith(b"HTTP/1.1 101 "), head
            self._upgraded = True
            if self._dialect.hello:
                self._send(self._opcode, self._dialect.hello(f"room:{self.room}".encode()))
            else:
                self.ready.set_result(None)
        at, size = 0, len(data)
        while size - at >= 2:
            length, body = data[at + 1], at + 2
            if length == 126:
                length, body = int.from_bytes(data[at + 2 : at + 4], "big"), at + 4
            elif length == 127:
                length, body = int.from_bytes(data[at + 2 : at + 10], "big"), at + 10
            if body + length > size:
                break
            times = _SENT.findall(data, body, body + length)
            for sent in times:
                self._on_message(int(sent), now)
            if not times or not self.ready.done():
                self._on_other_frame(data[at], data[body : body + length])
            at = body + length
        self._rest = data[at:]

    def _on_message(self, sent: int, now: int) -> None:
        self.ids.append(sent)
        self._latencies.append((now - sent) / 1e6)

    def _on_other_frame(self, opcode: int, payload: bytes) -> None:
        if opcode == 0x89:
            self._send(0x8A, payload)
        elif payload == self._dialect.ping:
            self._send(self._opcode, self._dialect.pong)
        elif not self.ready.done() and self._dialect.welcome in payload:
            self.ready.set_result(None)
            if self.deaf:
                self._transport.pause_reading()

    def _send(self, opcode: int, payload: bytes) -> None:
        # Only payloads under 64 KiB are supported. Clients must mask frames, but an all-zero mask changes no bytes.
        size = len(payload)
        length = b"%c" % (0x80 | size) if size < 126 else b"\xfe" + size.to_bytes(2, "big")
        self._transport.write(b"%c%b\0\0\0\0%b" % (opcode, length, payload))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ready.done():
            self.ready.set_exception(exc or ConnectionError("the server closed the connection"))

    def close(self) -> None:
        self._transport.abort()


class _HttpClient(_Client):
    """An HTTP client that scans whole lines for timestamps. A response chunk never ends within a line."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        assert self._dialect.request is not None
        self._transport = transport
        transport.write(self._dialect.request(f"room:{self.room}".encode()))

    def data_received(self, data: bytes) -> None:
        now = time.time_ns()
        lines, _, self._rest = (self._rest + data).rpartition(b"\n")
        for sent in _SENT.findall(lines):
            self._on_message(int(sent), now)
        if not self.ready.done() and self._dialect.welcome in lines:
            self.ready.set_result(None)


def clients(
    pipe: Connection,
    number: int,
    port: int,
    count: int,
    rooms: int,
    deaf: int,
    dialect: Dialect = JSON,
    at_once: int = 50,
) -> None:
    """Run ``count`` clients, connecting ``at_once`` at a time. The first ``deaf`` clients stop reading after joining.

    The parent can send "count" to get the number of messages received, or "take" to get a ``Received`` and reset the
    measurements. "ids" returns each client's room and the IDs of all the messages that it has ever received.
    """
    asyncio.run(_clients(pipe, port, count, rooms, deaf, dialect, at_once))


async def _clients(
    pipe: Connection, port: int, count: int, rooms: int, deaf: int, dialect: Dialect, at_once: int
) -> None:
    loop = asyncio.get_running_loop()
    latencies: list[float] = []
    connected: list[_Client] = []
    kind = _Client if dialect.request is None else _HttpClient
    for start in range(0, count, at_once):
        some = [kind(dialect, f"r{n % rooms}", latencies, n < deaf) for n in range(start, min(count, start + at_once))]
        for client in some:
            raw = socket.socket()
            if client.deaf:
                # Keep the receive buffer small, so that we measure the server's buffering and not the kernel's.
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            raw.connect(("127.0.0.1", port))
            await loop.create_connection(lambda client=client: client, sock=raw)  # type: ignore[misc]
        await asyncio.gather(*(client.ready for client in some))
        connected += some

    def answer(message: object) -> None:
        if message == "count":
            pipe.send(len(latencies))
        elif message == "ids":
            pipe.send([(client.room, client.ids) for client in connected])
        else:
            pipe.send(Received(len(latencies), latencies[:]))
            latencies.clear()

    pipe.send("ready")
    gc.freeze()
    await _answer(pipe, answer)
    for client in connected:
        client.close()


def publish(client: redis.Redis, messages: int, rooms: int, rate: float, size: int, dialect: Dialect = JSON) -> None:
    """Add ``messages`` entries of about ``size`` bytes each to the stream, cycling through the rooms.

    ``rate`` is in messages per second, and 0 means as fast as possible.
    """
    step = max(1, min(100, int(rate / 100))) if rate else 100
    pad = b"x" * max(0, size - 50)
    started = time.perf_counter()
    sent = 0
    for start in range(0, messages, step):
        pipeline = client.pipeline(transaction=False)
        for number in range(start, min(messages, start + step)):
            # Keep the IDs unique on a coarse clock too.
            sent = max(time.time_ns(), sent + 1)
            data = b'{"t":%d,"seq":%d,"pad":"%s"}' % (sent, number, pad)
            pipeline.xadd(KEY, dialect.entry(f"r{number % rooms}", number, data), maxlen=100_000)
        pipeline.execute()
        if rate:
            time.sleep(max(0.0, started + (start + step) / rate - time.perf_counter()))
