"""The configurations of ``docs/deploy`` in real nginx and HAProxy, in front of three hub processes."""

import asyncio
import os
import socket
import ssl
import zlib
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus

from tests.support.hub import Peer
from tests.support.processes import ROOT
from tests.support.tls import Authority
from tests.support.waiting import wait_until
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess, find_program
from zzol_relay.streams.keys import stream_key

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
    """As docs/scaling.md says."""
    return zlib.crc32(f"room:{room}".encode()) % SHARDS


def key(room: str) -> str:
    return stream_key("zzol", "room", shard(room))


def listens(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def balancer(name: str, directory: Path, ports: Sequence[int]) -> Iterator[tuple[str, ssl.SSLContext]]:
    """Changes only addresses, files, and what needs root. Yields its URL, and a context that trusts it."""
    program = find_program(name)
    if program is None:
        assert os.environ.get("CI") != "true", f"{name} is missing"
        pytest.skip(f"{name} is missing (loadtest/harness/prepare.sh)")
    authority, port, pem, file = Authority(directory), free_port(), directory / "game.pem", directory / "config"
    certificate = authority.issue()
    pem.write_text(certificate.cert.read_text() + certificate.key.read_text())
    temporary = (f"{each}_temp_path {each};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    changes = {
        "listen 443": f"listen 127.0.0.1:{port}",
        "bind :443": f"bind 127.0.0.1:{port}",
        "/etc/ssl/private/game.pem": str(pem),
        "user haproxy": "maxconn 400",
        "http {": "http {" + " ".join(temporary),
        **{f"10.0.0.{number}:8000": f"127.0.0.1:{hub}" for number, hub in enumerate(ports, 1)},
    }
    text = next((ROOT / "docs/deploy").glob(f"{name}.*")).read_text()
    for old, new in changes.items():
        text = text.replace(old, new)
    file.write_text(text)
    nginx = ["-p", str(directory), "-e", "stderr", "-g", "daemon off; master_process off; pid nginx.pid;", "-c"]
    child = ChildProcess([program, *(nginx if name == "nginx" else ["-db", "-f"]), str(file)])
    try:
        wait_until(lambda: listens(port) or not child.running, 30)
        yield f"wss://127.0.0.1:{port}", ssl.create_default_context(cafile=authority.ca)
    finally:
        child.end()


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
        peers.append(peer := await Peer.open(url + (path or f"/ws?shard={shard(room)}"), ssl=trust))
        peer.positions, peer.data = (like.positions, like.data) if like else ({}, [])
        await peer.ask("connect")
        assert bool((await peer.subscribe_patiently(room)).get("recovered")) == bool(like)
        return peer

    with balancer(name, tmp_path, ports) as (url, trust):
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
