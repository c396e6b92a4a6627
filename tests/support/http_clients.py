"""A plain client of ``http_stream`` and ``sse``, and requests that are written by hand."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import aiohttp
import uvicorn

from tests.support.hub import TOKENS, Peer, Served
from tests.support.waiting import until

UVICORN_PASSES_TRAILERS = uvicorn.__version__.startswith("0.")
"""Whether uvicorn adds the trailers of a chunked request to its headers."""


@asynccontextmanager
async def http_session() -> AsyncIterator[aiohttp.ClientSession]:
    """It closes the responses that a test has not read to their end."""
    responses = []

    async def keep(request, handler):
        responses.append(await handler(request))
        return responses[-1]

    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector, read_bufsize=1 << 20, middlewares=[keep]) as session:
        try:
            yield session
        finally:
            for response in responses:
                response.close()


@asynccontextmanager
async def running_app(app: Any) -> AsyncIterator[str]:
    """Serve an ASGI application with uvicorn. Yields its address."""
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, timeout_graceful_shutdown=1))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        serving = asyncio.create_task(server.serve([listener]))
        try:
            await until(lambda: server.started, 30)
            yield url
        finally:
            server.should_exit = True
            await serving


def connect_command(user: str | None = "ann") -> str:
    token = {} if user is None else {"token": TOKENS.issue(user, allow=["room", "chat"])}
    return json.dumps({"id": 999_999, "connect": token})


class Fallback:
    """Takes the place of a ``Peer``'s WebSocket. Commands go to the port ``commands_to``."""

    def __init__(self, http: aiohttp.ClientSession, response: aiohttp.ClientResponse, commands_to: int) -> None:
        self.http = http
        self.response = response
        self.commands_to = commands_to
        self.connected: Any = None
        self.statuses: list[int] = []
        self.close_code: int | None = None
        self.transport = SimpleNamespace(abort=response.close)

    async def next_message(self) -> str | None:
        with suppress(aiohttp.ClientError):
            while line := await self.response.content.readline():
                if line.strip():
                    return line.decode().removeprefix("data: ").strip()
        return None

    async def send(self, commands: str, **fields: Any) -> int | None:
        """The status, or None if the server has stopped."""
        body = {"session": self.connected["session"], "node": self.connected["node"], "data": commands} | fields
        with suppress(aiohttp.ClientConnectionError):
            async with self.http.post(f"http://127.0.0.1:{self.commands_to}/emulation", json=body) as response:
                self.statuses.append(response.status)
                return response.status
        return None

    async def __aiter__(self) -> AsyncIterator[str]:
        while (message := await self.next_message()) is not None:
            disconnect = json.loads(message).get("push", {}).get("disconnect")
            if disconnect:
                self.close_code = disconnect["code"]
            else:
                yield message


async def open_stream(
    http: aiohttp.ClientSession, port: int, transport: str, commands: str, **options: Any
) -> Fallback:
    url = f"http://127.0.0.1:{port}/connection/{transport}"
    if transport == "sse":
        response = await http.get(url, params={"cf_connect": commands}, **options)
    else:
        response = await http.post(url, data=commands, **options)
    return Fallback(http, response, port)


async def http_peer(
    http: aiohttp.ClientSession,
    server: Served,
    *rooms: str,
    transport: str = "http_stream",
    via: Served | None = None,
    user: str | None = "ann",
    like: Peer | None = None,
    **options: Any,
) -> Peer:
    """Like ``Served.peer``. Its commands reach the server ``via``."""
    stream = await open_stream(http, server.port, transport, connect_command(user), **options)
    stream.commands_to = (via or server).port
    stream.connected = json.loads(await stream.next_message())["connect"]
    peer = Peer(stream)
    server.peers.append(peer)
    peer.id = stream.connected["client"]
    peer.positions = dict(like.positions) if like else {}
    for room in rooms:
        result = await peer.subscribe_retrying(room)
        assert "epoch" in result, result
    return peer


def raw_post(path: str, body: str, version: str = "1.1") -> bytes:
    return f"POST {path} HTTP/{version}\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


async def status_of(port: int, request: bytes) -> int:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        return int((await asyncio.wait_for(reader.readline(), 30)).split()[1])
    finally:
        writer.close()
