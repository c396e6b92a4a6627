"""Only one process reads a shard, and it takes over pending entries before it reads new ones."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from tests.consumers.without_database import shard_without_database
from tests.support.consumers import KEY, ORDERS, add_numbers, entry_ids, write
from tests.support.redis_kinds import ON_EACH
from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import until
from zzol_relay import Settings
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.redis.group import Group, Received, ShardLease
from zzol_relay.consumers.scheduling.batching import BatchSize, Linger
from zzol_relay.consumers.scheduling.lanes import Lanes
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.consumers.targets import Handler
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import ConsumerBehind

LEASE_KEY = f"{KEY}:group:billing:turn"
MEMBERS = f"{KEY}:group:billing:members"


class RecordedLanes(Lanes):
    """Lanes that record the order in which entries were added since the shard was dropped."""

    def __init__(self) -> None:
        super().__init__(capacity=100, depth=100, batch=1)
        self.ids: list[str] = []

    def add(self, name: str, received: Received, retry=None) -> bool:
        new = super().add(name, received, retry)
        if new:
            self.ids.append(received.id)
        return new

    def drop_shard(self, stream_key: str) -> dict[str, int]:
        self.ids.clear()
        return super().drop_shard(stream_key)


@pytest.fixture
def settings(redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """A lease ends only when a test deletes it."""
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._MAX_POLL_SECONDS", 0.1)
    return relaxed_settings(redis_url=redis_server.url, consumer_lease=60.0, consumer_idle=0.5)


async def in_a_loop(run: Callable[[], Any]) -> None:
    while True:
        await run()


@ON_EACH
async def test_a_lease_that_has_ended_cannot_be_extended_and_reads_nothing(redis_client, settings):
    """Even if nobody else has taken it meanwhile."""
    add_numbers(redis_client, "A", range(3))
    group = Group(settings, KEY, "billing")
    try:
        await group.ensure()
        group.member = "m"
        assert (await group.take_lease("us", 1, 0)).ours
        assert (await group.keep_lease("us", 1, 0)).ours
        assert [one.deliveries for one in await group.read("us", 1, 1) or ()] == [1]
        redis_client.delete(LEASE_KEY)
        assert not (await group.keep_lease("us", 1, 0)).ours
        assert await group.read("us", 1, 1) is None
        # A new lease does not wait for the old one of the same process.
        assert (await group.take_lease("us", 2, 0)).ours
        assert (await group.take_lease("us", 3, 0)).ours
        assert await group.read("us", 2, 1) is None
        assert not (await group.take_lease("usurper", 1, 0)).ours
        assert not (await group.take_lease("u", 3, 0)).ours
        assert len(await group.read("us", 3, 9) or ()) == 2
    finally:
        await group.close()


async def test_the_members_key_outlasts_a_lone_member(redis_client, settings):
    group = Group(settings, KEY, "billing")
    try:
        await group.take_lease("us", 1, 0)
        assert redis_client.ttl(MEMBERS) > settings.consumer_lease
        # Pretend that the last renewal was one lease period ago.
        redis_client.zincrby(MEMBERS, -1000 * settings.consumer_lease, "us")
        redis_client.expire(MEMBERS, 30)
        await group.keep_lease("us", 1, 0)
        assert redis_client.ttl(MEMBERS) > settings.consumer_lease
    finally:
        await group.close()


async def test_a_process_that_slept_takes_over_the_entries_of_others_before_it_reads_on(redis_client, settings):
    """A process sleeps until its lease has ended. Another one reads on, and dies. If the first one read on at once,
    it would handle later entries first, and then ignore those of the dead process as stale."""
    first = add_numbers(redis_client, "A", range(3))
    ours, theirs = (Group(settings, KEY, "billing") for _ in range(2))
    lanes, facts = RecordedLanes(), TelemetryRecorder()
    consumer = Consumer(name="billing", stream=ORDERS, target=Handler(write))
    keeper, reader, is_waiting = asyncio.Event(), asyncio.Event(), asyncio.Event()
    keeper.set()
    reader.set()

    async def room() -> None:
        await asyncio.sleep(0.01)

    linger = Linger(0.0, BatchSize(1, shares=False))
    context = ConsumerContext(consumer, settings, facts, lanes)
    flow = mock.Mock(wait_until_free=room, is_paused=lambda: False)
    backoffs = mock.Mock(resume=mock.AsyncMock(return_value={}))
    shard = ShardReader(context, shard_without_database(ours), "us", linger, flow=flow, backoffs=backoffs)
    keep_lease, wait = ours.keep_lease, ours.wait

    async def sleepy_keep_lease(*arguments: Any) -> ShardLease:
        await keeper.wait()
        return await keep_lease(*arguments)

    async def sleepy_wait(after: str) -> bool:
        await reader.wait()
        is_waiting.set()
        return await wait(after)

    ours.keep_lease, ours.wait = sleepy_keep_lease, sleepy_wait  # type: ignore[method-assign]
    tasks = [asyncio.create_task(in_a_loop(run)) for run in (shard.read, shard.maintain)]
    try:
        await until(lambda: lanes.ids == first)
        # It must be waiting for entries already, or it would fall asleep before the next one.
        await is_waiting.wait()
        keeper.clear()
        reader.clear()
        add_numbers(redis_client, "A", range(1))
        await until(lambda: len(lanes.ids) == 4)
        redis_client.delete(LEASE_KEY, MEMBERS)
        theirs.member = "dead"
        assert (await theirs.take_lease("them", 1, 0)).ours
        second = add_numbers(redis_client, "A", range(3))
        assert [one.id for one in await theirs.read("them", 1, 9) or ()] == second
        redis_client.delete(LEASE_KEY, MEMBERS)
        add_numbers(redis_client, "A", range(3))
        # The worst case: the lease is checked before anything is read.
        told = len(facts.of(ConsumerBehind))
        keeper.set()
        await until(lambda: len(facts.of(ConsumerBehind)) > told or lanes.ids == [])
        reader.set()
        await until(lambda: len(lanes.ids) == 10)
        assert lanes.ids == entry_ids(redis_client)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await ours.close()
        await theirs.close()


async def test_waiting_for_a_lease_walks_the_lanes_once(redis_client, settings):
    add_numbers(redis_client, "A", [1])
    ours, theirs = (Group(settings, KEY, "billing") for _ in range(2))
    lanes = mock.Mock(wraps=RecordedLanes())
    context = ConsumerContext(
        Consumer(name="billing", stream=ORDERS, target=Handler(write)), settings, lambda fact: None, lanes
    )
    linger = Linger(0.0, BatchSize(1, shares=False))
    shard = ShardReader(context, shard_without_database(ours), "us", linger, flow=mock.Mock(), backoffs=mock.Mock())
    ours.take_lease = mock.AsyncMock(wraps=ours.take_lease)
    await theirs.ensure()
    theirs.member = "other"
    assert (await theirs.take_lease("them", 1, 0)).ours
    reading = asyncio.create_task(shard.read())
    try:
        await until(lambda: ours.take_lease.call_count > 3)
        assert lanes.drop_shard.call_count == 1
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        await ours.close()
        await theirs.close()
