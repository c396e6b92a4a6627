"""The two baseline servers for ``bench taps``. A *tap* is a message published by a client.

Usage: tap_baselines.py baseline|asgi PORT REDIS_URL

This script imports nothing from the project, so that the baseline processes load only what they need.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import hiredis
import msgspec
import redis.asyncio
import uvicorn
import uvloop
from picows import WSFrame, WSListener, WSMsgType, WSTransport, ws_create_server

_pack: Callable[[Any], bytes] = hiredis.pack_command
_KEY = "baseline:{room:0}"
_PUSH = b'{"push":{"channel":"%b","pub":{"data":%b,"offset":%d,"tags":{"type":"%b","id":"%b"}}}}'


class _Request(msgspec.Struct):
    channel: str = ""
    data: msgspec.Raw = msgspec.Raw(b"null")


class _Command(msgspec.Struct):
    id: int = 0
    connect: _Request | None = None
    subscribe: _Request | None = None
    publish: _Request | None = None


_commands_of = msgspec.json.Decoder(_Command).decode_lines


class _Link(asyncio.Protocol):
    """A Redis connection that passes each reply to a callback."""

    def __init__(self, on_reply: Callable[[Any], None]) -> None:
        self._on_reply, self._parser = on_reply, hiredis.Reader()

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        while (reply := self._parser.gets()) is not False:
            self._on_reply(reply)


class _Player(WSListener):
    def __init__(self, baseline: _Baseline) -> None:
        self._baseline = baseline
        self.unsent: list[bytes] = []

    def on_ws_connected(self, transport: WSTransport) -> None:
        self.transport = transport

    def on_ws_frame(self, transport: WSTransport, frame: WSFrame) -> None:
        if frame.msg_type != WSMsgType.TEXT:
            return
        for command in _commands_of(frame.get_payload_as_bytes()):
            if command.publish is not None:
                self._baseline.add(self, command.id, command.publish)
            elif command.subscribe is not None:
                self._baseline.rooms[command.subscribe.channel.encode()].append(self)
                transport.send(WSMsgType.TEXT, b'{"id":%d,"subscribe":{}}' % command.id)
            elif command.connect is not None:
                transport.send(WSMsgType.TEXT, b'{"id":%d,"connect":{}}' % command.id)


class _Baseline:
    """A minimal Python server for taps.

    It mirrors the hub's frames, entries, epoch lookup and replay buffer, but has no tokens, limits or failure handling.
    Each event loop iteration writes once to Redis and once to each client.
    """

    def __init__(self) -> None:
        self.rooms: dict[bytes, list[_Player]] = defaultdict(list)
        self._replay: dict[bytes, deque[bytes]] = defaultdict(lambda: deque(maxlen=256))
        self._loop = asyncio.get_running_loop()
        self._adds: list[bytes] = []
        self._waiting: deque[tuple[_Player, int]] = deque()
        self._to_write: list[_Player] = []
        self._position = b"$"
        self._rows: list[Any] | None = None

    async def serve(self, port: int, redis_url: str) -> None:
        host, redis_port = urlsplit(redis_url).hostname or "", urlsplit(redis_url).port or 6379
        self._writer, _ = await self._loop.create_connection(lambda: _Link(self._on_added), host, redis_port)
        self._reader, _ = await self._loop.create_connection(lambda: _Link(self._on_read), host, redis_port)
        self._read()
        server = await ws_create_server(lambda request: _Player(self), "127.0.0.1", port, backlog=1024)
        gc.freeze()
        await server.serve_forever()

    def add(self, player: _Player, id_: int, request: _Request) -> None:
        if not self._adds:
            self._loop.call_soon(self._send_adds)
        seconds, micros = divmod(time.time_ns() // 1000, 1_000_000)
        ms, random = f"{seconds * 1000 + micros // 1000:012x}", os.urandom(9).hex()
        command = (
            "XADD", _KEY, "*", "specversion", "1.0",
            "id", f"{ms[:8]}-{ms[8:]}-7{random[:3]}-8{random[3:6]}-{random[6:]}",
            "type", "client", "source", "zzol", "subject", request.channel,
            "time", f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{micros:06d}Z",
            "datacontenttype", "application/json", "schemaversion", "1", "data", bytes(request.data),
        )  # fmt: skip
        self._adds.append(_pack(command))
        self._waiting.append((player, id_))

    def _send_adds(self) -> None:
        self._writer.write(b"".join(self._adds))
        self._adds.clear()

    def _on_added(self, entry_id: bytes) -> None:
        # The reply goes out with the next publications, which usually include the player's own.
        player, id_ = self._waiting.popleft()
        self._queue(player, b'{"id":%d,"publish":{}}' % id_)

    def _read(self) -> None:
        read = _pack(("XREAD", "COUNT", 500, "BLOCK", 2000, "STREAMS", _KEY, self._position))
        self._reader.write(read + _pack(("HGET", f"{_KEY}:shard", "epoch")))

    def _on_read(self, reply: Any) -> None:
        """Handle the two replies to ``_read``: hold the XREAD entries, and deliver them when the epoch arrives."""
        if self._rows is None:
            self._rows = reply[0][1] if reply else []
            return
        rows, self._rows = self._rows, None
        if rows:
            self._position = rows[-1][0]
        self._read()
        for entry_id, flat in rows:
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            channel, (ms, number) = fields[b"subject"], entry_id.split(b"-")
            push = _PUSH % (channel, fields[b"data"], int(ms) * 4096 + int(number), fields[b"type"], fields[b"id"])
            self._replay[channel].append(push)
            for player in self.rooms[channel]:
                self._queue(player, push)
        self._loop.call_soon(self._write)

    def _queue(self, player: _Player, message: bytes) -> None:
        if not player.unsent:
            self._to_write.append(player)
        player.unsent.append(message)

    def _write(self) -> None:
        for player in self._to_write:
            player.transport.send(WSMsgType.TEXT, b"\n".join(player.unsent))
            player.unsent.clear()
        self._to_write.clear()


async def _baseline(port: int, redis_url: str) -> None:
    await _Baseline().serve(port, redis_url)


async def _asgi(port: int, redis_url: str) -> None:
    """Serve a bare ASGI app under uvicorn and httptools. It adds each request body to a stream with redis-py."""
    client: Any = redis.asyncio.Redis.from_url(redis_url)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = b'{"result":{"id":"%b"}}' % await client.xadd("calls", {"data": (await receive())["body"]})
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})

    config = uvicorn.Config(
        app, port=port, http="httptools", lifespan="off", log_config=None, access_log=False, server_header=False
    )
    gc.freeze()
    await uvicorn.Server(config).serve()


if __name__ == "__main__":
    uvloop.run({"baseline": _baseline, "asgi": _asgi}[sys.argv[1]](int(sys.argv[2]), sys.argv[3]))
