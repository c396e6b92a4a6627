"""Forwarded inputs while their way changes. What is acknowledged is there once and in order; what is refused is not."""

import asyncio
import contextlib
import itertools
import json

import pytest
import redis

from loadtest.harness.cluster import start_cluster
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.sentinel import relaxed_sentinel
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.base.redis.keys import shard_of, stream_key, stream_keys
from zzol_relay.embedded import RedisServer
from zzol_relay.hub import Forward

ROOMS = "ABCDEF"
OPTIONS = {"publish": Forward(), "messages_per_second": 1e6, "frames_per_second": 1e6}


class Player:
    """Taps in all rooms, three times without waiting for the answer, and subscribes again when it must."""

    def __init__(self, peer):
        self.peer, self.numbers = peer, itertools.count()
        self.acknowledged, self.refused = {room: [] for room in ROOMS}, []

    async def tap(self, room):
        number = next(self.numbers)
        answer = await self.peer.ask("publish", channel=f"room:{room}", data=number)
        if answer == {}:
            self.acknowledged[room].append(number)
        elif answer["temporary"] or answer["code"] == 103:
            self.refused.append(number)
        return answer.get("code")

    async def play(self, room):
        while not self.stops:
            if 103 in await asyncio.gather(*(self.tap(room) for _ in range(3))):
                await self.peer.subscribe_retrying(room)
            await asyncio.sleep(0.02)

    async def gets_through(self):
        """Wait until each room has taken further taps."""
        before = {room: len(taps) for room, taps in self.acknowledged.items()}
        await until(lambda: all(len(self.acknowledged[room]) > before[room] + 6 for room in ROOMS), 60)

    @contextlib.asynccontextmanager
    async def playing(self):
        self.stops = False
        async with asyncio.TaskGroup() as tasks:
            for room in ROOMS:
                tasks.create_task(self.play(room))
            await self.gets_through()
            yield
            await self.gets_through()
            self.stops = True

    def check(self, entries):
        for room, acknowledged in self.acknowledged.items():
            stored = [json.loads(fields["data"]) for _, fields in entries if fields["subject"] == f"room:{room}"]
            assert stored == sorted(set(stored))
            assert set(acknowledged) <= set(stored)
            assert not set(self.refused) & set(stored)


@pytest.mark.extended
async def test_on_a_cluster_while_a_shard_moves(sqlite_engine, make_relay):
    with start_cluster(down_after_ms=120_000) as cluster:
        streams = [Stream(name="room", shards=4)]
        relay = make_relay(sqlite_engine, streams, start=False, worker=False, redis_url=cluster.url)
        async with relay, serving(relay, **OPTIONS) as server:
            player, key = Player(await server.peer(*ROOMS)), stream_key("zzol", "room", shard_of("room:A", 4))
            async with player.playing():
                other = next(node for node in cluster.nodes if node is not cluster.owner(key))
                await asyncio.to_thread(cluster.move, key, other)
        player.check([entry for key in stream_keys("zzol", "room", 4) for entry in cluster.entries(key)])


@pytest.mark.extended
async def test_when_sentinel_names_another_primary(sqlite_engine, make_relay):
    with (
        RedisServer() as old,
        RedisServer() as new,
        relaxed_sentinel(old) as sentinel,
        redis.Redis.from_url(sentinel.url) as watch,
        redis.Redis.from_url(old.url, decode_responses=True) as before,
        redis.Redis.from_url(new.url, decode_responses=True) as after,
    ):
        url, key = f"sentinel://127.0.0.1:{sentinel.port}/main", stream_key("zzol", "room", 0)
        relay = make_relay(sqlite_engine, start=False, worker=False, redis_url=url)
        async with relay, serving(relay, **OPTIONS) as server:
            player = Player(await server.peer(*ROOMS))
            async with player.playing():
                together = watch.pipeline(transaction=False).execute_command("SENTINEL", "REMOVE", "main")
                together.execute_command("SENTINEL", "MONITOR", "main", "127.0.0.1", new.port, 1).execute()
                await until(lambda: after.xlen(key), 60)
        player.check(before.xrange(key) + after.xrange(key))


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
async def test_during_a_pause_and_a_change_of_shards(engine, make_relay, redis_client):
    relay = make_relay(engine, [Stream(name="room")], start=False, heartbeat_interval=0.5)
    async with relay, serving(relay, **OPTIONS) as server:
        player = Player(await server.peer(*ROOMS))
        async with player.playing():
            await asyncio.to_thread(relay.pauses.pause, "stream", "room", reason="a test")
            await until(lambda: player.refused, 60)
            await asyncio.to_thread(relay.pauses.resume, "stream", "room")
            await player.gets_through()
            await asyncio.to_thread(relay.reshard, "room", 3)
    keys = stream_keys("zzol", "room", 3)
    entries = [(key, fields) for key in keys for _, fields in redis_client.xrange(key)]
    assert all(key == keys[shard_of(fields["subject"], 3)] for key, fields in entries)
    player.check(entries)
