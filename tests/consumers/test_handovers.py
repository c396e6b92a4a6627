"""A process that can't read a shard still hands it over."""

import asyncio
import contextlib
from unittest import mock

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from tests.consumers.without_database import shard_without_database
from tests.support.consumers import KEY, ORDERS, add_numbers, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.redis_kinds import ON_EACH
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import until, wait_until
from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.base.database.connections.errors import StaysLockedError
from zzol_relay.base.database.connections.own import outage_tracker
from zzol_relay.base.database.connections.own.outage_tracker import Connectivity, OutageTracker
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.scheduling.batching import BatchSize, Linger
from zzol_relay.consumers.scheduling.lanes import Lanes
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.consumers.targets import Handler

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
    context = ConsumerContext(
        Consumer(name="billing", stream=ORDERS, target=Handler(write)), settings, mock.Mock(), lanes
    )
    shard = shard_without_database(group)
    flow = mock.Mock(wait_until_free=mock.Mock(side_effect=lambda: asyncio.sleep(0.01)), is_paused=lambda: False)
    backoffs = mock.Mock(resume=mock.AsyncMock(return_value={}))
    reader = ShardReader(context, shard, "us", Linger(0.0, BatchSize(1, shares=False)), flow=flow, backoffs=backoffs)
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


@ON_ONE_DATABASE
def test_a_process_leaves_its_shard_to_another_until_it_can_log_in(
    start_consumer, engine, redis_client, effects, monkeypatch
):
    monkeypatch.setattr(outage_tracker, "_MIN_REPORTED_SECONDS", 0.3)
    login = {"password": "outdated"}
    refused = create_engine(engine.url)
    event.listen(refused, "do_connect", lambda dialect, entry, arguments, keywords: keywords.update(login))
    redis_client.xgroup_create(KEY, "billing", mkstream=True)
    start_consumer(on=refused)
    wait_until(lambda: redis_client.exists(LEASE_KEY))
    (token,) = redis_client.zrange(MEMBERS, 0, -1)
    # With the short threshold, a slow query can mark this process as offline for one lease period.
    start_consumer(consumer_lease=10.0)
    add_numbers(redis_client, "A", [1, 2])
    effects.wait_for(2)
    login.clear()
    wait_until(lambda: (redis_client.get(LEASE_KEY) or "").startswith(token))
    refused.dispose()


@ON_EACH
async def test_a_member_without_a_database_gives_way_only_to_one_that_has_it(redis_client, group):
    async def is_assigned():
        return (await group.take_lease("a", 1, 0, Connectivity.DOWN)).due

    assert await is_assigned()
    for connectivity in (Connectivity.IN_DOUBT, Connectivity.DOWN, Connectivity.UP):
        await group.take_lease("b", 1, 0, connectivity)
        assert await is_assigned()
    # A lease period has passed since the other member recovered.
    redis_client.zadd(f"{KEY}:group:billing:offline", {"b": 1})
    assert not await is_assigned()
    assert (await group.take_lease("b", 1, 0, Connectivity.IN_DOUBT)).due
    assert not await is_assigned()
    await group.leave("b", 1)
    assert await is_assigned()


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (OperationalError("", None, Exception(1045, "Access denied")), True),
        (StaysLockedError("", None, Exception(1205, "Lock wait timeout exceeded")), False),
        (PoolTimeoutError(), False),
    ],
)
def test_the_database_is_down_only_while_connections_keep_failing(monkeypatch, error, counts):
    clock = mock.Mock()
    monkeypatch.setattr(outage_tracker, "time", clock)
    tracker = OutageTracker()
    for now in (0, 9, 60):
        clock.monotonic.return_value = now
        assert tracker.connectivity() is not Connectivity.DOWN
        with pytest.raises(type(error)), tracker.tracking():
            raise error
    assert (tracker.connectivity() is Connectivity.DOWN) == counts
    with tracker.tracking():
        pass
    assert tracker.connectivity() is Connectivity.UP
