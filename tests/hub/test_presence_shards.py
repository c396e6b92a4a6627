"""Presence is kept with the shard of each room: a hub's work depends on its own rooms."""

import asyncio
import contextlib
import contextvars
import itertools
from collections import Counter

import pytest
import redis

from loadtest.harness.cluster import start_cluster
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import Stream
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.keys import shard_of, stream_key
from zzol_relay.hub.redis import member_table
from zzol_relay.hub.redis import registry as hub_registry
from zzol_relay.hub.redis.member_table import MemberTable, PresenceLayout

HUB = contextvars.ContextVar("hub", default=None)


def rooms_in(shard, shards, count=1):
    names = (str(number) for number in itertools.count())
    return list(itertools.islice((name for name in names if shard_of(f"room:{name}", shards) == shard), count))


def watch(server):
    heard = []
    server.hub.watch_presence(lambda channel, joined, info: heard.append((channel, joined, info.user)))
    return heard


async def users_in(server, room):
    return sorted(each.user for each in await server.hub.presence(f"room:{room}"))


@pytest.fixture
async def serve_shards(sqlite_engine, make_relay):
    async with contextlib.AsyncExitStack() as stack:

        async def serve(shards, stream="room", **settings):
            streams = [Stream(name=stream, shards=shards)]
            relay = make_relay(sqlite_engine, streams, start=False, **settings)
            stack.push_async_exit(relay)
            return await stack.enter_async_context(serving(relay, presence=True, messages_per_second=1000))

        yield serve


@pytest.fixture
def cluster():
    with start_cluster(down_after_ms=120_000) as running:
        yield running


@pytest.mark.extended
async def test_each_of_eight_hubs_reads_an_eighth_and_a_watcher_reads_all(serve_shards, monkeypatch):
    read, execute = Counter(), AsyncClient.execute

    async def count(client, *commands, **options):
        replies = await execute(client, *commands, **options)
        if commands and commands[0][0] == "XREAD":
            read[HUB.get()] += repr(replies).count("[b'join', ") + repr(replies).count("[b'leave', ")
        return replies

    monkeypatch.setattr(AsyncClient, "execute", count)
    servers = []
    for name in [*range(8), "idle", "watcher"]:
        HUB.set(name)
        servers.append(await serve_shards(16))
    heard = watch(servers[-1])

    async def play(server, rooms):
        stays, goes = await server.peer(), await server.peer(user="bob")
        for room in rooms:
            await stays.subscribe(room, join_leave=True)
            await goes.subscribe(room)
        await until(lambda: len(stays.pushes) == 2 * len(rooms), 30)
        await goes.cut()
        await until(lambda: len(stays.pushes) == 3 * len(rooms), 30)

    await asyncio.gather(*(play(servers[n], rooms_in(n, 16, 2) + rooms_in(n + 8, 16, 2)) for n in range(8)))
    await until(lambda: len(heard) == 96, 30)
    assert +read == {**dict.fromkeys(range(8), 12), "watcher": 96}


@pytest.mark.extended
async def test_a_watcher_hears_of_streams_that_it_does_not_serve(serve_shards, monkeypatch):
    # On a slow machine, the heartbeat that tells it of the other stream comes late.
    monkeypatch.setattr(hub_registry, "_LOOKBACK_SECONDS", MAX_WAIT)
    heard = watch(await serve_shards(1, "chat"))
    await (await serve_shards(4)).peer("A")
    await until(lambda: heard)
    assert heard == [("room:A", True, "ann")]


@pytest.mark.extended
async def test_an_operator_pages_through_the_rooms_of_all_shards(serve_shards):
    server = await serve_shards(4)
    rooms = [rooms_in(shard, 4, 2)[index] for index in range(2) for shard in range(4)]
    for first in range(8):
        await server.peer(*rooms[first:], user=str(first))
    expected = [(f"room:{room}", count) for count, room in enumerate(rooms, start=1)][::-1]
    await until(lambda: server.relay.clients.rooms() == (8, expected))
    assert server.relay.clients.rooms(3, 2) == (8, expected[3:5])
    assert server.relay.clients.rooms(8, 2) == (8, [])


@pytest.mark.extended
async def test_members_spread_over_a_cluster_and_a_node_that_hangs_holds_up_no_other(cluster, serve_shards):
    here, there = [await serve_shards(8, redis_url=cluster.url, redis_timeout=120) for _ in range(2)]
    rooms = [rooms_in(shard, 8)[0] for shard in range(8)]
    heard, ann, bob = watch(there), await here.peer(), await there.peer(*rooms, user="bob")
    for room in rooms:
        await ann.subscribe(room, join_leave=True)
    await until(lambda: len(heard) == 16)
    assert [await users_in(here, room) for room in rooms] == [["ann", "bob"]] * 8
    assert here.relay.clients.rooms() == (8, [(f"room:{room}", 2) for room in sorted(rooms, reverse=True)])
    for node in cluster.nodes:
        with redis.Redis.from_url(node.url) as client:
            assert len(client.keys("*:channel:room:*")) in (2, 3)

    # The node with the list of hubs.
    hangs = cluster.owner("zzol:{hubs}")
    free = [room for shard, room in enumerate(rooms) if cluster.owner(stream_key("zzol", "room", shard)) is not hangs]
    hangs.pause()
    try:
        await bob.cut()
        await until(lambda: {push["channel"][5:] for push in ann.pushes if "leave" in push} == set(free), 30)
        assert [await users_in(here, room) for room in free] == [["ann"]] * len(free)
    finally:
        hangs.resume()
    await until(lambda: all((f"room:{room}", False, "bob") in heard for room in rooms), 30)

    key = stream_key("zzol", "room", 0)
    cluster.move(key, next(node for node in cluster.nodes if node is not cluster.owner(key)))
    # The move begins a new epoch, so the members of that shard are told to subscribe again.
    await until(lambda: (f"room:{rooms[0]}", False, "ann") in heard, 30)
    await here.peer(rooms[0], user="cat")
    await until(lambda: (f"room:{rooms[0]}", True, "cat") in heard, 30)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
async def test_members_of_a_durable_stream_stay_through_a_change_of_shards(
    engine, make_relay, redis_client, monkeypatch
):
    monkeypatch.setattr(hub_registry, "_SWITCH_DELAY_SECONDS", 1.0)
    monkeypatch.setattr(member_table, "_LAYOUT_TTL_SECONDS", 3.0)
    streams, rooms = [Stream(name="room", shards=2, durable=True)], [rooms_in(shard, 3)[0] for shard in range(3)]
    one, two = (make_relay(engine, streams, start=False, heartbeat_interval=0.5) for _ in range(2))
    options = {"presence": True, "messages_per_second": 1000}
    async with one, two, serving(one, **options) as here, serving(two, **options) as there:
        heard, ann = watch(there), await here.peer()
        for room in rooms:
            await ann.subscribe(room, join_leave=True)
        await until(lambda: len(heard) == 3)
        await there.peer(*rooms, user="bob")
        await until(lambda: len(ann.pushes) == len(heard) == 6)
        del ann.pushes[:], heard[:]
        visitor, visits = await there.peer(user="cat"), []

        async def visit():
            room = rooms[len(visits) // 2 % 3]
            for joined, step in ((True, visitor.subscribe_retrying), (False, visitor.leave)):
                await step(room)
                visits.append((f"room:{room}", joined, "cat"))
                await until(lambda: len(ann.pushes) >= len(visits) <= len(heard))
                for server in (here, there):
                    assert {"ann", "bob"} <= set(await users_in(server, room))

        resharding = asyncio.create_task(asyncio.to_thread(one.reshard, "room", 3))
        async with asyncio.timeout(90):
            while not resharding.done() or redis_client.zrange("zzol:{hubs}:layouts", 0, -1) != ["room:3"]:
                await visit()
        await resharding
        await visit()
        assert heard == visits
        assert [(push["channel"], "join" in push, "cat") for push in ann.pushes] == visits
        assert one.clients.rooms() == (3, [(f"room:{room}", 2) for room in sorted(rooms, reverse=True)])
        assert all(name.endswith(":news") for name in redis_client.keys("*:presence:2*"))


def test_what_waits_for_redis_is_bounded():
    table = MemberTable("table", "hub", PresenceLayout("room", 1), announces=True)
    table.put(("stayed", "room:A"), ClientInfo("stayed", ""), announce=True)
    table.write(10)
    for client in ["stayed", *map(str, range(100))]:
        table.put((client, "room:A"), ClientInfo(client, ""), announce=True)
        table.put((client, "room:A"), None, announce=True)
    command, more = table.write(1000)
    assert (len(command[11:]), command[-3:], more) == (3 * (2 * 50 + 1), ("stayed room:A", b"", 1), False)
    assert table.write(1000)[0][11:] == ()
