"""Players behind real nginx and HAProxy, while two servers restart and fail.

All traffic is WebSockets that stay open. A request that ends would make nginx forget a server's failures.
"""

import asyncio
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest
from sqlalchemy.orm import Session
from websockets.exceptions import InvalidStatus

from tests.support.balancers import Balancer, balancer
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import Peer
from tests.support.server import KEYS, Server, token
from tests.support.timing import within
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.embedded import free_port

pytestmark = [
    pytest.mark.docs,
    pytest.mark.release,
    pytest.mark.timed,
    pytest.mark.timeout(180),
    pytest.mark.parametrize("name", ["nginx", "haproxy"]),
    pytest.mark.parametrize("query", ["?shard={}", ""], ids=["by_shard", "in_turn"]),
    ON_ONE_DATABASE,
]

PLAYERS = 30
RECONNECT_SECONDS = 3
SDK_TIMEOUT_SECONDS = 5
"""How long centrifuge-js waits for a handshake."""


class Player:
    """Reconnects and recovers until its task is cancelled."""

    def __init__(self, proxy: Balancer, query: str, number: int) -> None:
        self.data = []
        self.positions = {}
        self.connections = 0
        self.task = asyncio.create_task(self._play(proxy, query, number))

    async def _play(self, proxy: Balancer, query: str, number: int) -> None:
        url = f"{proxy.socket_url}/connection/websocket{query.format(number)}"
        while True:
            with suppress(InvalidStatus, TimeoutError):
                async with asyncio.timeout(SDK_TIMEOUT_SECONDS):
                    peer = await Peer.open(url, ssl=proxy.trust)
                self.connections += 1
                peer.data = self.data
                peer.positions = self.positions
                try:
                    await peer.ask("connect", token=token(f"player{number}", allow=["room"]))
                    await peer.subscribe_retrying()
                    await peer.websocket.wait_closed()
                finally:
                    await peer.cut()
            await asyncio.sleep(0.25)


@pytest.fixture
async def join(query):
    players = []

    async def join(proxy: Balancer) -> list[Player]:
        players.extend(Player(proxy, query, number) for number in range(PLAYERS))
        await until(lambda: all(player.positions for player in players), 10)
        return players

    yield join
    for player in players:
        player.task.cancel()
    await asyncio.gather(*(player.task for player in players), return_exceptions=True)


@pytest.fixture
def serve_on(database_url, redis_server, tmp_path):
    config = tmp_path / "relay.toml"
    config.write_text("[streams.room]")
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url, **KEYS}
    with ExitStack() as exits:
        yield lambda port: exits.enter_context(Server("--migrate", f"--config={config}", f"--port={port}", **env))


@contextmanager
def silent_host() -> Iterator[int]:
    """A port that neither accepts nor refuses connections, because its backlog is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        address = listener.getsockname()
        with socket.create_connection(address):
            with pytest.raises(TimeoutError):
                socket.create_connection(address, timeout=0.1)
            yield address[1]


async def test_players_return_and_miss_nothing_when_each_server_is_restarted_or_killed(
    name, serve_on, join, engine, make_relay, tmp_path
):
    ports = [free_port(), free_port()]
    servers = {port: serve_on(port) for port in ports}
    relay = make_relay(engine, [Stream(name="room")])
    recorded = []

    with balancer(name, tmp_path, ports) as proxy:
        players = await join(proxy)
        for stop in (signal.SIGTERM, signal.SIGKILL):
            # Each server stops as soon as the other one is back.
            for port in ports:
                servers[port].kill(stop)
                await asyncio.to_thread(servers[port].wait, 60)
                with within(RECONNECT_SECONDS):
                    recorded.append(len(recorded))
                    with Session(engine) as session, session.begin():
                        relay.record(session, "room:A", "counted", recorded[-1])
                    await until(lambda: all(player.data == recorded for player in players), 10)
                servers[port] = await asyncio.to_thread(serve_on, port)


async def test_a_quiet_websocket_outlasts_the_timeout_of_its_handshake(name, serve_on, join, tmp_path):
    server = serve_on(free_port())
    with balancer(name, tmp_path, [server.port]) as proxy:
        players = await join(proxy)
        await asyncio.sleep(SDK_TIMEOUT_SECONDS)
        assert {player.connections for player in players} == {1}


async def test_players_get_past_a_host_that_does_not_answer(name, serve_on, join, tmp_path):
    server = serve_on(free_port())
    with silent_host() as silent, balancer(name, tmp_path, [server.port, silent]) as proxy, within(RECONNECT_SECONDS):
        await join(proxy)


async def test_players_get_past_a_process_that_accepts_connections_and_hangs(name, serve_on, join, tmp_path):
    server = serve_on(free_port())
    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        balancer(name, tmp_path, [server.port, hung.getsockname()[1]]) as proxy,
        within(SDK_TIMEOUT_SECONDS),
    ):
        if name == "nginx":
            # nginx has no timeout for only the handshake. It needs a liveness probe that ends the process.
            asyncio.get_running_loop().call_later(1, hung.close)
        await join(proxy)
