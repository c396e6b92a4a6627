"""A process that can't read a shard still hands it over."""

import asyncio
import contextlib
from unittest import mock

import pytest

from tests.support.consumers import KEY, ORDERS, add_numbers, pending, write
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import until
from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.scheduling.batching import BatchSize, Linger
from zzol_relay.consumers.scheduling.lanes import Lanes
from zzol_relay.consumers.shard_reader import ConsumerShard, ShardReader

LEASE_KEY = f"{KEY}:group:billing:turn"
MEMBERS = f"{KEY}:group:billing:members"


@pytest.fixture
def settings(redis_server, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._MAX_POLL_SECONDS", 0.02)
    return relaxed_settings(redis_url=redis_server.url, consumer_lease=600.0)


@pytest.fixture
async def group(settings):
    group = Group(settings, KEY, "billing")
    group.member = "other"
    await group.ensure()
    yield group
    await group.close()


@contextlib.asynccontextmanager
async def full_reader(settings):
    """Read under one lease, without workers. Yield the reading task once two entries have filled the buffer."""
    group = Group(settings, KEY, "billing")
    lanes = Lanes(capacity=2, depth=2, batch=1)
    context = ConsumerContext(Consumer(name="billing", stream=ORDERS, handler=write), settings, mock.Mock(), lanes)
    shard = ConsumerShard(0, group, mock.AsyncMock(must_resume=lambda key: False), None)
    flow = mock.Mock(wait_until_free=mock.Mock(side_effect=lambda: asyncio.sleep(0.01)), is_paused=lambda: False)
    reader = ShardReader(context, shard, "us", Linger(0.0, BatchSize(1, shares=False)), flow)
    reading = asyncio.create_task(reader.read())
    maintaining = asyncio.create_task(reader.maintain())
    try:
        await until(lambda: flow.wait_until_free.called)
        yield reading
    finally:
        await end_tasks([reading, maintaining])
        await group.close()


@pytest.mark.parametrize("is_taking_over", [False, True])
async def test_a_full_process_hands_over_its_shard_and_refunds_its_entries(
    redis_client, settings, group, is_taking_over
):
    add_numbers(redis_client, "A", range(1, 6))
    if is_taking_over:
        await group.take_lease("other", 1, 0)
        await group.refund(await group.read("other", 1, 4))
        await group.leave("other", 1)
    async with full_reader(settings) as reading:
        assert not (await group.take_lease("other", 2, 0)).ours
        await until(reading.done)
    assert (await group.take_lease("other", 2, 0)).ours
    assert [one["times_delivered"] for one in pending(redis_client)] == [0] * (4 if is_taking_over else 2)
