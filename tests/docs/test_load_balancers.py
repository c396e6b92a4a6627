"""The configurations of ``docs/deploy`` in real nginx and HAProxy, in front of hubs."""

import asyncio
import zlib
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from websockets.exceptions import InvalidStatus

from tests.support.balancers import balancer
from tests.support.event_source import listeners
from tests.support.hub import Peer
from tests.support.waiting import until
from zzol_relay.base.redis.keys import stream_key
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release]

SHARDS = 64
ROOMS = [f"R{number}" for number in range(50)]
HUB = f"""
    import asyncio, os, sys
    from websockets.asyncio.server import serve
    from zzol_relay import Relay, Stream

    async def main():
        relay = Relay(sys.argv[1], [Stream(name="room", shards={SHARDS})], worker=False)

        def rpc(client, method, data):
            hub.draining |= method == "refuse"
            return os.getpid() if method == "pid" else [state.stream_key for state in relay.subscriptions()]

        hub = relay.hub("room", tokens=None, rpc=rpc)
        async with hub, serve(hub.websocket_handler, "127.0.0.1", int(sys.argv[2]), **hub.websocket_options):
            print("ready")
            await asyncio.Event().wait()

    asyncio.run(main())
"""


def shard(room: str) -> int:
    """As docs/running/scaling.md says."""
    return zlib.crc32(f"room:{room}".encode()) % SHARDS


def key(room: str) -> str:
    return stream_key("zzol", "room", shard(room))


@pytest.fixture
async def peers() -> AsyncIterator[list[Peer]]:
    opened: list[Peer] = []
    yield opened
    await asyncio.gather(*(peer.cut() for peer in opened))


@pytest.mark.timeout(180)
@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_hubs_share_the_shards(name, tmp_path, run_child, redis_server, redis_client, peers):
    ports = [free_port() for _ in range(3)]
    settings = {"ZZOL_REDIS_URL": redis_server.url, "ZZOL_REDIS_TIMEOUT": "10"}
    hubs = [run_child(HUB, f"sqlite:///{tmp_path}/db", str(port), **settings) for port in ports]
    for hub in hubs:
        hub.wait_for_line("ready", 60)

    def publish(number: int) -> None:
        for room in ROOMS:
            redis_client.xadd(key(room), {"type": "t", "subject": f"room:{room}", "data": number})

    async def call(peer: Peer, method: str = "pid") -> Any:
        return (await peer.ask("rpc", method=method, data=0))["data"]

    async def join(room: str, like: Peer | None = None, path: str = "") -> Peer:
        peers.append(peer := await Peer.open(proxy.socket_url + (path or f"/ws?shard={shard(room)}"), ssl=proxy.trust))
        peer.positions, peer.data = (like.positions, like.data) if like else ({}, [])
        await peer.ask("connect")
        assert bool((await peer.subscribe_retrying(room)).get("recovered")) == bool(like)
        return peer

    with balancer(name, tmp_path, ports) as proxy:
        # Each shard is read by one process only.
        clients = {room: await join(room) for room in ROOMS}
        home = {room: await call(peer) for room, peer in clients.items()}
        one_of_each = {home[room]: peer for room, peer in clients.items()}
        read = [each for peer in one_of_each.values() for each in await call(peer, "shards")]
        assert len(one_of_each) == 3
        assert sorted(read) == sorted({key(room) for room in ROOMS})
        publish(1)
        for peer in clients.values():
            await peer.has(1)

        # The rooms of a killed process recover elsewhere. The others stay. Clients of a room meet.
        hubs[0].kill()
        publish(2)
        for room in ROOMS:
            if home[room] == hubs[0].pid:
                clients[room] = await join(room, like=clients[room])
            assert await call(await join(room)) == await call(clients[room])

        # Clients that name no shard land anywhere, and work.
        strays = [await join(ROOMS[0], path="/connection/websocket") for _ in range(8)]
        assert {await call(peer) for peer in strays} == {hubs[1].pid, hubs[2].pid}
        publish(3)
        for peer in clients.values():
            await peer.has(1, 2, 3)
        for peer in strays:
            await peer.has(3)

        # New clients of a process that is stopping go to another one.
        await call(one_of_each[hubs[1].pid], "refuse")
        for room in ROOMS:
            if home[room] == hubs[1].pid:
                assert await call(await join(room)) == hubs[2].pid
        with pytest.raises(InvalidStatus, match="404"):
            await join(ROOMS[0], path="/metrics")


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_http_transports_pass_at_once_and_leave_no_query_in_the_logs(name, tmp_path):
    """The servers stand in for hubs. They do not ask the proxy not to buffer, and they drop each command."""
    commands = []
    left = []

    async def answer(request):
        if request.path == "/emulation":
            commands.append(await request.text())
            request.transport.close()
            return web.Response()
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"data: 1\n\n")
        try:
            return await asyncio.Future()
        finally:
            left.append(request.path)

    runner = web.ServerRunner(web.Server(answer, handler_cancellation=True), shutdown_timeout=0.01)
    await runner.setup()
    for _ in range(3):
        await web.TCPSite(runner, "127.0.0.1", 0).start()
    with balancer(name, tmp_path, [port for _, port in runner.addresses]) as proxy:
        connector = aiohttp.TCPConnector(ssl=proxy.trust)
        async with aiohttp.ClientSession(proxy.url, connector=connector) as http, listeners() as listen:
            for method, path in (("POST", "http_stream"), ("GET", "sse"), ("GET", "events"), ("GET", "events.js")):
                async with http.request(method, f"/connection/{path}?token=the-secret") as response:
                    assert await asyncio.wait_for(response.content.readline(), 30) == b"data: 1\n"
                    # aiohttp would end only TLS, and keep the socket for a while.
                    response.connection.transport.abort()
            await until(lambda: len(left) == 4)
            async with http.post("/emulation?token=the-secret", data="tap") as response:
                assert (response.status, commands) == (502, ["tap"])

            # While no hub is up, only an EventSource gets a 200.
            await runner.cleanup()
            origin = "https://game.example"
            page = await listen(proxy.url, "room:A", token="the-secret", headers={"Origin": origin}, ssl=proxy.trust)
            await page.ended()
            assert (page.status, page.response.content_type, page.text) == (200, "text/event-stream", b"retry: 3000\n")
            assert page.response.headers["Access-Control-Allow-Origin"] == origin
            async with http.get("/connection/sse?cf_connect=the-secret") as response:
                assert response.status in (502, 503)
        await until(lambda: "/connection/sse" in proxy.log)
        assert "the-secret" not in proxy.log
