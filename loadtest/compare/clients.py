"""One WebSocket client for each room. They write down when they got which event."""

from __future__ import annotations

import asyncio
import contextlib
import time
from multiprocessing.connection import Connection

import orjson
from websockets.asyncio.client import connect

from loadtest.compare.backend import ROOMS

__all__ = ["listen"]


def listen(pipe: Connection, number: int, port: int) -> None:
    """Sends "ready" when all clients are in their rooms. At "take", sends (event id, Unix seconds) in order."""
    asyncio.run(_listen(pipe, port))


async def _listen(pipe: Connection, port: int) -> None:
    received: list[tuple[str, float]] = []
    connected = asyncio.Semaphore(0)

    async def client(room: int) -> None:
        url = f"ws://127.0.0.1:{port}/"
        async with connect(url, compression=None, proxy=None, max_queue=None, ping_interval=None) as socket:
            await socket.send(f'{{"id":1,"connect":{{}}}}\n{{"id":2,"subscribe":{{"channel":"room:r{room}"}}}}')
            while True:
                for message in map(orjson.loads, (await socket.recv(decode=False)).splitlines()):
                    if not message:
                        await socket.send("{}")
                    elif "subscribe" in message:
                        connected.release()
                    elif "pub" in message.get("push", ()):
                        received.append((message["push"]["pub"]["tags"]["id"], time.time()))

    tasks = [asyncio.create_task(client(room)) for room in range(ROOMS)]
    for _ in tasks:
        await connected.acquire()
    pipe.send("ready")
    with contextlib.suppress(EOFError):
        while await asyncio.to_thread(pipe.recv) == "count":
            pipe.send(len(received))
        pipe.send(received)
        await asyncio.to_thread(pipe.recv)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
