"""A durable stream of ``serve``, with a backend that knows only SQL."""

import asyncio
import threading

import pytest

from tests.support.backups import back_up
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import Peer
from tests.support.outbox import column, execute
from tests.support.procedures import call, connect, run
from tests.support.server import token
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until

pytestmark = [ON_ONE_DATABASE, pytest.mark.timeout(180)]

CONFIG = """
heartbeat_interval = 1
poll_interval = 0.1
[streams.room]
subscribe = "user"
durable = true
keep = "7d"
[streams.mixed]
durable = true
ephemeral = true
keep = "7d"
[limits]
replay_entries = 20
"""


def commit(engine, *numbers):
    with connect(engine.url) as backend:
        for number in numbers:
            call(backend, data=str(number))
        backend.commit()


def load(engine):
    """The state of the room, and where to subscribe."""
    with connect(engine.url) as backend, backend.cursor() as cursor:
        cursor.execute("CALL zzol_position('room:A')")
        offset, epoch = cursor.fetchone()
        cursor.execute("SELECT payload FROM zzol_outbox_event ORDER BY sequence")
        return [int(payload) for (payload,) in cursor], {"recover": True, "offset": offset, "epoch": epoch}


async def join(server, position):
    peer = await Peer.open(server.socket_url)
    await peer.ask("connect", token=token())
    peer.positions["room:A"] = position
    return peer, (await peer.subscribe_retrying()).get("recovered", False)


@pytest.mark.extended
def test_history_pages_through_the_outbox(serve, server_env, engine, redis_client, tmp_path):
    server = serve(CONFIG)
    assert column(engine, "SELECT DISTINCT keep_ms FROM zzol_relay_stream") == [7 * 24 * 3600 * 1000]
    assert "durable for 7 d" in run_cli("serve", "--check", "--config", str(tmp_path / "relay.toml"), **server_env).out
    commit(engine, *range(1, 51))
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 50}, 60)
    epoch = load(engine)[1]["epoch"]
    published = server.post("publish", {"channel": "room:A", "data": "live only"}).json()
    assert (published["error"]["code"], "zzol_record" in published["error"]["message"]) == (108, True)
    assert server.post("publish", {"channel": "mixed:A", "data": "live only"}).json() == {"result": {}}
    redis_client.flushall()

    def pages(**request):
        found = []
        while (
            page := server.post("history", {"channel": "room:A", "limit": -1, **request})
            .json()["result"]
            .get("publications")
        ):
            found.append([each["data"] for each in page])
            request["since"] = {"offset": page[-1]["offset"], "epoch": epoch}
        return found

    assert pages(since={"offset": 0}) == [[*range(1, 21)], [*range(21, 41)], [*range(41, 51)]]
    assert pages(reverse=True) == [[*range(50, 30, -1)], [*range(30, 10, -1)], [*range(10, 0, -1)]]
    execute(engine, "DELETE FROM zzol_outbox_event WHERE sequence <= 15")
    assert pages() == [[*range(16, 36)], [*range(36, 51)]]
    assert pages(reverse=True) == [[*range(50, 30, -1)], [*range(30, 15, -1)]]
    behind_a_gap = {"channel": "room:A", "limit": -1, "since": {"offset": 3, "epoch": epoch}}
    assert server.post("history", behind_a_gap).json()["error"]["code"] == 112


@pytest.mark.extended
async def test_clients_that_join_while_events_are_recorded_have_each_once(serve, engine):
    server = serve(CONFIG)
    done = threading.Event()

    def write():
        count = 0
        with connect(engine.url) as backend:
            while not done.wait(0.002):
                call(backend, data=str(count := count + 1))
                backend.commit()
            return run(backend, "SELECT COUNT(*) FROM zzol_outbox_event")

    loaded = load(engine)
    assert loaded[1]["offset"] == 0
    writing, clients = asyncio.create_task(asyncio.to_thread(write)), []
    try:
        for _ in range(15):
            await until(lambda seen=loaded[0]: load(engine)[0] != seen)
            peer, recovered = await join(server, loaded[1])
            assert recovered
            clients.append((loaded[0], peer))
            loaded = load(engine)
    finally:
        done.set()
    everything = [*range(1, await writing + 1)]
    for state, peer in clients:
        await peer.has(*everything[len(state) :])
        await peer.cut()


@pytest.mark.extended
async def test_after_a_restore_clients_load_their_state_again_and_go_on(serve, engine, redis_client):
    server = serve(CONFIG)
    online, _ = await join(server, load(engine)[1])
    commit(engine, 1, 2)
    await until(lambda: statuses(engine) == {"PUBLISHED": 2}, 60)
    restore = back_up(engine)
    commit(engine, 3, 4, 5)
    await online.has(1, 2, 3, 4, 5)
    # The client may have got them from the outbox. Only Redis can tell that their sequences are used again.
    await until(lambda: statuses(engine) == {"PUBLISHED": 5}, 60)
    offline = online.positions["room:A"]

    restore()
    commit(engine, 13, 14, 15, 16)
    await until(lambda: load(engine)[1]["epoch"] != offline["epoch"], 60)
    assert "unsubscribe" in await online.push()
    stale, recovered = await join(server, offline)
    assert not recovered
    state, position = load(engine)
    fresh, recovered = await join(server, position)
    assert (state, recovered) == ([1, 2, 13, 14, 15, 16], True)
    from_the_start, _ = await join(server, position | {"offset": 0})
    commit(engine, 17)
    await fresh.has(17)
    await from_the_start.has(*state, 17)
    for peer in (online, stale, fresh, from_the_start):
        await peer.cut()
