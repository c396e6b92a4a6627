"""Consumers, subscriptions, projections and durable clients through repairs behind Sentinel and on a cluster."""

import asyncio
import contextlib

import pytest
import redis
from sqlalchemy.orm import Session

from loadtest.harness.cluster import start_cluster
from loadtest.harness.sentinel import QUICK
from tests.support.consumers import write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.room_history import by_room, remember
from tests.support.sentinel import relaxed_sentinel
from tests.support.waiting import until, wait_until
from zzol_relay import Event, Stream
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import Restored

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ROOMS = [str(number) for number in range(8)]


@contextlib.contextmanager
def behind_sentinel():
    """Yields the URL, and what happens after each round: the replica falls behind, and then takes over."""
    with RedisServer(config=QUICK) as primary, RedisServer() as replica, redis.Redis.from_url(replica.url) as client:
        client.replicaof("127.0.0.1", primary.port)
        wait_until(lambda: client.info("replication")["master_link_status"] == "up")
        with relaxed_sentinel(primary) as sentinel, redis.Redis(port=sentinel.port) as watcher:

            def take_over():
                primary.kill()
                watcher.execute_command("SENTINEL REMOVE main")
                watcher.execute_command("SENTINEL MONITOR main 127.0.0.1", replica.port, 1)

            steps = [lambda: client.replicaof("NO", "ONE"), take_over, client.flushall]
            yield f"redis+sentinel://127.0.0.1:{sentinel.port}/main", steps


@contextlib.contextmanager
def on_a_cluster():
    """One node after the other is emptied."""
    with start_cluster(down_after_ms=120_000) as cluster:

        def empty(node):
            with redis.Redis.from_url(node.url) as client:
                client.flushall()

        yield cluster.url, [lambda node=node: empty(node) for node in cluster.nodes]


@pytest.mark.extended
@pytest.mark.parametrize("servers", [behind_sentinel, on_a_cluster])
async def test_every_reader_gets_each_event_once_and_in_order(engine, make_relay, effects, servers):
    def record(number):
        with Session(engine) as session, session.begin():
            app.record_all(session, [Event(f"room:{room}", "t", number) for room in ROOMS])

    async def all_have(count):
        expected = {room: list(range(count)) for room in ROOMS}
        with contextlib.suppress(TimeoutError):
            await until(lambda: effects.count() == len(heard) == count * len(ROOMS) and dict(states) == expected, 30)
        assert (by_room(effects.all()), by_room(heard), dict(states)) == (expected, expected, expected)
        for peer in peers:
            await peer.has(*range(count))

    heard = []
    with servers() as (url, steps):
        app = make_relay(engine, [Stream(name="room", shards=4, groups=True, durable=True)], start=False, redis_url=url)
        app.consumer("all", stream="room")(write)
        async with (
            app,
            app.subscribe("room", lambda _, entries: heard.extend((each.key, each.json()) for each in entries)),
            app.projection("all", stream="room", state=list, apply=remember) as states,
            serving(app) as served,
        ):
            peers = [await served.peer(room) for room in ROOMS]
            await asyncio.to_thread(app.run_once)
            for number, step in enumerate(steps):
                await asyncio.to_thread(record, 3 * number)
                await all_have(3 * number + 1)
                # The event loop stands still, so nobody has read these before the step.
                record(3 * number + 1)
                step()
                await asyncio.to_thread(record, 3 * number + 2)
                await all_have(3 * number + 3)
            assert app.facts.of(Restored)
            assert app.republish.loss() is None
