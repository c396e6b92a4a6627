"""The baseline server for ``bench arena``: plain websockets and redis-py, with no room ownership, limits or recovery.

All inputs and frames pass through Redis, in one batch per room and tick. The manual's game loop differs in that inputs
bypass Redis if the player is connected to the process that owns the room.

Arguments: PORT REDIS_URL STREAM TICKS_PER_SECOND
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import msgspec
import redis.asyncio
import uvloop
from websockets.asyncio.server import ServerConnection, broadcast, serve
from websockets.exceptions import ConnectionClosed

from loadtest.arena.game import Move, State, step

_INPUT_LEAD_SECONDS = 0.01
_decode_move = msgspec.json.Decoder(Move).decode
_decode_moves = msgspec.json.Decoder(list[Move]).decode


class _Server:
    def __init__(self, redis_url: str, stream: str) -> None:
        self._redis: Any = redis.asyncio.Redis.from_url(redis_url, protocol=2)
        self._frames = stream.encode()
        self._inputs = f"{stream}_inputs".encode()
        self._states: dict[bytes, State] = {}
        self._members: dict[bytes, set[ServerConnection]] = defaultdict(set)
        self._unsent: dict[bytes, list[Move]] = defaultdict(list)
        self._received: dict[bytes, list[Move]] = defaultdict(list)

    async def handle(self, connection: ServerConnection) -> None:
        assert connection.request is not None
        room = connection.request.path.encode()
        self._states.setdefault(room, State())
        self._members[room].add(connection)
        with contextlib.suppress(ConnectionClosed):
            async for message in connection:
                self._unsent[room].append(_decode_move(message))
        self._members[room].remove(connection)

    async def run_ticks(self, interval: float) -> None:
        while True:
            await asyncio.sleep(interval - (time.time() + _INPUT_LEAD_SECONDS) % interval)
            tick_at = time.monotonic() + _INPUT_LEAD_SECONDS
            batches = self._unsent
            self._unsent = defaultdict(list)
            await self._publish(self._inputs, batches)
            await asyncio.sleep(tick_at - time.monotonic())
            for room, state in self._states.items():
                step(state, self._received.pop(room, ()))
            await self._publish(self._frames, self._states)

    async def read_streams(self) -> None:
        positions = {self._inputs: b"0", self._frames: b"0"}
        while True:
            for stream, entries in await self._redis.xread(positions, block=1000):
                for entry_id, fields in entries:
                    positions[stream] = entry_id
                    if stream == self._inputs:
                        self._received[fields[b"room"]] += _decode_moves(fields[b"data"])
                    else:
                        broadcast(self._members[fields[b"room"]], fields[b"data"].decode())

    async def _publish(self, stream: bytes, by_room: Mapping[bytes, object]) -> None:
        pipeline = self._redis.pipeline(transaction=False)
        for room, data in by_room.items():
            pipeline.xadd(stream, {"room": room, "data": msgspec.json.encode(data)})
        await pipeline.execute()


async def _main(port: str, redis_url: str, stream: str, ticks_per_second: str) -> None:
    server = _Server(redis_url, stream)
    gc.freeze()
    async with serve(server.handle, "127.0.0.1", int(port), compression=None):
        await asyncio.gather(server.run_ticks(1 / float(ticks_per_second)), server.read_streams())


if __name__ == "__main__":
    uvloop.run(_main(*sys.argv[1:]))
