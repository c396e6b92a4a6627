"""One WebSocket client for each room. They write down when they got which event."""

from __future__ import annotations

import asyncio
import contextlib
import time
from multiprocessing.connection import Connection
from typing import Any

import orjson
from websockets.asyncio.client import connect

from loadtest.dual_writes.backend import ROOMS

__all__ = ["listen"]

_JOIN, _JOIN_AGAIN, _LOAD = 2, 3, 4
"""The ids of the commands."""


def listen(pipe: Connection, number: int, port: int) -> None:
    """Sends "ready" when all clients are in their rooms. At "take", sends (event id, Unix seconds) in order."""
    asyncio.run(_listen(pipe, port))


async def _listen(pipe: Connection, port: int) -> None:
    received: dict[str, float] = {}
    connected = asyncio.Semaphore(0)

    def note(publication: Any) -> None:
        received.setdefault(publication["tags"]["id"], time.time())

    async def client(room: int) -> None:
        url, channel = f"ws://127.0.0.1:{port}/", f"room:r{room}"
        commands: dict[int, dict[str, Any]] = {
            _JOIN: {"subscribe": {"channel": channel}},
            _JOIN_AGAIN: {"subscribe": {"channel": channel}},
            _LOAD: {"history": {"channel": channel, "limit": 256, "reverse": True}},
        }
        async with connect(url, compression=None, proxy=None, max_queue=None, ping_interval=None) as socket:

            async def send(command: int) -> None:
                await socket.send(orjson.dumps({"id": command, **commands[command]}), text=True)

            await socket.send('{"id":1,"connect":{}}')
            await send(_JOIN)
            while True:
                for message in map(orjson.loads, (await socket.recv(decode=False)).splitlines()):
                    if not message:
                        await socket.send("{}")
                    elif "pub" in message.get("push", ()):
                        note(message["push"]["pub"])
                    elif "unsubscribe" in message.get("push", ()):
                        # After a restart of Redis, the hub asks its clients to load their rooms again.
                        await send(_JOIN_AGAIN)
                    elif message.get("error", {}).get("temporary"):
                        await asyncio.sleep(0.1)
                        await send(message["id"])
                    elif message.get("id") == _JOIN:
                        connected.release()
                    elif message.get("id") == _JOIN_AGAIN:
                        await send(_LOAD)
                    elif "history" in message:
                        for publication in message["history"].get("publications", ()):
                            note(publication)

    tasks = [asyncio.create_task(client(room)) for room in range(ROOMS)]
    for _ in tasks:
        await connected.acquire()
    pipe.send("ready")
    with contextlib.suppress(EOFError):
        while await asyncio.to_thread(pipe.recv) == "count":
            pipe.send(len(received))
        pipe.send(list(received.items()))
        await asyncio.to_thread(pipe.recv)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
