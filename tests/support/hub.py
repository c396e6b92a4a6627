"""A hub on a real server, and a plain client that shows every message. ``tests/hub/sdk`` uses the official clients."""

import asyncio
import itertools
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

import uvicorn
from fastapi import FastAPI, WebSocket
from websockets.asyncio.client import ClientConnection, connect
from websockets.asyncio.server import serve
from websockets.exceptions import ConnectionClosed

from tests.support import timeouts
from tests.support.waiting import until
from zzol_relay.base.redis.keys import shard_of, stream_key
from zzol_relay.hub import Hub, Limits, Rules, Tokens
from zzol_relay.server.listener import Listener
from zzol_relay.telemetry import HubClosed, HubRefused, HubSubscribed

TOKENS = Tokens({"k": b"k" * 32}, leeway=0, subscriptions=True)
HTTP_TIMEOUT = 30


def key(room: str) -> str:
    """The Redis key of the room's shard, if the stream has two."""
    return stream_key("zzol", "room", shard_of(f"room:{room}", 2))


NEIGHBOUR = next(room for room in "BCDEFGHIJ" if key(room) == key("A"))
ELSEWHERE = next(room for room in "BCDEFGHIJ" if key(room) != key("A"))


def add(client: Any, room: str, *data: Any, **fields: Any) -> list[str]:
    """Write an entry for each value; returns their ids. Bytes are written as they are."""
    with client.pipeline() as pipeline:
        for each in data:
            text = each if isinstance(each, bytes) else json.dumps(each)
            pipeline.xadd(key(room), {"type": "t", "subject": f"room:{room}", "data": text, **fields})
        return list(pipeline.execute())


class Peer:
    """A client. ``data`` has that of all publications, ``pushes`` the others. It recovers from its ``positions``."""

    def __init__(self, websocket: ClientConnection) -> None:
        self.websocket = websocket
        self.id = ""
        self.data: list[Any] = []
        self.pushes: list[Any] = []
        self.positions: dict[str, dict[str, Any]] = {}
        self.pings = 0
        self.answers_pings = True
        self._ids = itertools.count(1)
        self._asked: dict[int, tuple[str, str, asyncio.Future[Any]]] = {}
        self._reader = asyncio.create_task(self._read())

    @classmethod
    async def open(cls, url: str, **options: Any) -> "Peer":
        options.setdefault("compression", None)
        return cls(await connect(url, proxy=None, close_timeout=1, ping_interval=None, open_timeout=30, **options))

    async def ask(self, command: str, **request: Any) -> Any:
        """The result, the error with its ``code``, or ``{"closed": code}``."""
        id_, answer = next(self._ids), asyncio.get_running_loop().create_future()
        self._asked[id_] = command, request.get("channel", ""), answer
        with suppress(ConnectionClosed):
            await self.websocket.send(json.dumps({"id": id_, command: request}))
        await asyncio.wait((answer, self._reader), timeout=30, return_when=asyncio.FIRST_COMPLETED)
        return answer.result() if answer.done() else {"closed": self.websocket.close_code}

    async def subscribe(self, room: str = "A", **request: Any) -> Any:
        channel = f"room:{room}"
        return await self.ask("subscribe", channel=channel, **(self.positions.get(channel, {}) | request))

    async def subscribe_retrying(self, room: str = "A") -> Any:
        """Try again after temporary errors, as the SDKs do."""
        async with asyncio.timeout(30):
            while (result := await self.subscribe(room)).get("temporary"):
                await asyncio.sleep(0.05)
        return result

    async def leave(self, room: str = "A") -> None:
        assert await self.ask("unsubscribe", channel=f"room:{room}") == {}

    async def has(self, *data: Any) -> None:
        """Wait for so many publications in all, as long as more come, and compare them."""
        with suppress(TimeoutError):
            while (count := len(self.data)) < len(data):
                await until(lambda: len(self.data) > count)
        assert self.data == list(data), f"{self.data}, other pushes: {self.pushes}, closed: {self.websocket.close_code}"

    async def push(self) -> Any:
        """The next push that is no publication."""
        await until(lambda: self.pushes, 30)
        return self.pushes.pop(0)

    async def closed(self) -> int | None:
        # A reader that is cancelled would end the test's teardown, and leave its fixtures to the next test.
        await asyncio.wait_for(asyncio.shield(self._reader), 30)
        return self.websocket.close_code

    async def cut(self) -> None:
        self.websocket.transport.abort()
        await self.closed()

    async def _read(self) -> None:
        with suppress(ConnectionClosed):
            async for message in self.websocket:
                for reply in map(json.loads, str(message).split("\n")):
                    if reply:
                        self._take(reply)
                    elif self.answers_pings:
                        self.pings += 1
                        await self.websocket.send("{}")

    def _take(self, reply: Any) -> None:
        if push := reply.get("push"):
            if "pub" in push:
                self._take_publication(push["channel"], push["pub"])
            else:
                self.pushes.append(push)
        elif reply["id"] in self._asked:
            command, channel, answer = self._asked.pop(reply["id"])
            if result := reply.get("subscribe"):
                self.positions[channel] = {"recover": True, "epoch": result["epoch"], "offset": result["offset"]}
                for publication in result.get("publications", ()):
                    self._take_publication(channel, publication)
            answer.set_result(reply.get("error") or reply[command])

    def _take_publication(self, channel: str, publication: Any) -> None:
        self.data.append(publication["data"])
        if publication["offset"]:
            self.positions[channel] = self.positions[channel] | {"offset": publication["offset"]}


class Served:
    def __init__(self, relay: Any, hub: Hub, port: int) -> None:
        self.relay, self.hub, self.port = relay, hub, port
        self.url = f"ws://127.0.0.1:{port}/"
        self.peers: list[Peer] = []

    async def open(self, **options: Any) -> Peer:
        """A client that has said nothing yet."""
        self.peers.append(peer := await Peer.open(self.url, **options))
        return peer

    async def peer(self, *rooms: str, user: str = "ann", like: Peer | None = None, **options: Any) -> Peer:
        """A client that may enter all rooms, and is in these. ``like`` gives it the positions of another."""
        peer = await self.open(**options)
        peer.positions = dict(like.positions) if like else {}
        token = TOKENS.issue(user, allow=self.hub.streams, anonymous=True)
        peer.id = (await peer.ask("connect", token=token))["client"]
        for room in rooms:
            assert "epoch" in (result := await peer.subscribe_retrying(room)), result
        return peer

    async def deaf_peer(self, user: str = "ann") -> Peer:
        """A client that has entered room A, and reads nothing after that."""
        small = socket.socket()
        small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        small.connect(("127.0.0.1", self.port))
        peer = await self.peer("A", user=user, sock=small)
        peer.websocket.transport.pause_reading()
        return peer

    async def has_read(self, entry_id: str) -> None:
        await until(lambda: entry_id in [each.position for each in self.relay.subscriptions()])

    def how(self) -> list[str]:
        return [fact.how for fact in self.relay.facts.of(HubSubscribed)]

    def refused(self) -> list[str]:
        return [fact.reason for fact in self.relay.facts.of(HubRefused)]

    def closed(self) -> list[str]:
        return [fact.reason for fact in self.relay.facts.of(HubClosed)]


@asynccontextmanager
async def serving(relay: Any, adapter: str = "websockets", **options: Any) -> AsyncIterator[Served]:
    """Serve all streams of a relay. ``options`` are limits, or arguments of ``relay.hub()``.

    A ``subscribe`` callback decides alone in the streams that have no rule for it, and so does ``publish``.
    """
    if options.get("subscribe"):
        rules = dict.fromkeys(relay.streams, Rules()) | options.get("rules", {})
        options["rules"] = {name: replace(each, subscribe=each.subscribe or "anyone") for name, each in rules.items()}
    if options.get("publish"):
        rules = dict.fromkeys(relay.streams, Rules()) | options.get("rules", {})
        options["rules"] = {name: replace(each, publish=each.publish or "anyone") for name, each in rules.items()}
    given = {name: options.pop(name) for name in Limits.__dataclass_fields__ if name in options}
    limits = Limits(**timeouts.LIMITS | given)
    hub = relay.hub(*relay.streams, limits=limits, **{"tokens": TOKENS, **options})
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        # So that a client which does not read is noticed soon.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        served = Served(relay, hub, listener.getsockname()[1])
        more = hub.websocket_options | {"compression": "deflate" if adapter == "deflate" else None, "close_timeout": 2}
        if adapter == "asgi":
            server = _running(_uvicorn(hub), listener)
        elif adapter == "listener":
            served.url += "connection/websocket"
            server = _running(_listener(hub, relay.settings.http_transports), listener)
        else:
            server = serve(hub.websocket_handler, sock=listener, **more)
        async with hub, server:
            try:
                yield served
            finally:
                for peer in served.peers:
                    await peer.cut()


def _uvicorn(hub: Hub) -> uvicorn.Server:
    app = FastAPI()

    @app.websocket("/")
    @app.websocket("/ws")
    async def endpoint(websocket: WebSocket) -> None:
        await hub.asgi(websocket)

    app.mount("/", hub.http)
    return uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, timeout_graceful_shutdown=1))


def _listener(hub: Hub, http_transports: bool) -> uvicorn.Server:
    """That of ``serve``."""
    return Listener(FastAPI(), hub, http_timeout=HTTP_TIMEOUT, local_pages=False, http_transports=http_transports)


@asynccontextmanager
async def _running(server: uvicorn.Server, listener: socket.socket) -> AsyncIterator[None]:
    task = asyncio.create_task(server.serve(sockets=[listener]))
    await until(lambda: server.started)
    try:
        yield
    finally:
        server.should_exit = True
        await task
