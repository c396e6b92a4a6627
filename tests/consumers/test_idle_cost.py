"""What idle consumers cost Redis, and what they must still notice."""

import asyncio
import threading
import time

import pytest

from tests.support.consumers import KEY, add_numbers, group_info, group_is_done, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import Stream
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.shared_client import SharedClients
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.consumers.redis.group import Group, ShardLease
from zzol_relay.telemetry import ConsumerBehind

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


def calls(client, command=""):
    """How often Redis has run the command, or any command. This includes those inside scripts."""
    stats = client.info("commandstats")
    return sum(each["calls"] for name, each in stats.items() if not command or name == f"cmdstat_{command}")


def wait_for_calls(client, command, count):
    before = calls(client, command)
    wait_until(lambda: calls(client, command) >= before + count)


@pytest.mark.extended
@pytest.mark.product_defaults
def test_five_idle_tasks_of_eight_shards(engine, make_relay, redis_client):
    streams = [Stream(name=f"jobs{number}", shards=8, groups=True) for number in range(5)]
    relay = make_relay(engine, streams, start=False)
    for stream in streams:
        relay.task(stream.name, stream=stream.name)(lambda event: None)
    relay.start()
    for stream in streams:
        for key in stream_keys("zzol", stream.name, 8):
            wait_until_reading(redis_client, stream.name, key)
    wait_for_calls(redis_client, "xread", 2 * 40)
    started = time.monotonic()
    before = calls(redis_client)
    # Offsets are checked every five seconds. A slow machine only lowers the rate.
    time.sleep(10)
    assert (calls(redis_client) - before) / (time.monotonic() - started) <= 600
    assert redis_client.info("clients")["connected_clients"] <= 40 + 15


async def test_a_groups_upkeep_costs_the_same_beside_other_groups(redis_server, redis_client):
    add_numbers(redis_client, "A", [1])
    group = Group(relaxed_settings(redis_url=redis_server.url), KEY, "billing")

    async def cost():
        before = calls(redis_client)
        assert (await group.state()).lag == 1
        await group.trim(60)
        return calls(redis_client) - before

    try:
        await group.ensure()
        alone = await cost()
        for number in range(50):
            redis_client.xgroup_create(KEY, f"other{number}", "0")
        assert await cost() == alone
    finally:
        await group.close()


@pytest.fixture
def start_idle(start_consumer, redis_client, monkeypatch):
    """Starts a consumer that reads only when it is told of an entry, and waits until it is idle."""
    monkeypatch.setattr("zzol_relay.consumers.redis.group._BLOCK_SECONDS", 0.05)

    def start(handler=write):
        relay = start_consumer(handler, consumer_idle=600, consumer_lease=600, heartbeat_interval=0.5)
        wait_until_reading(redis_client)
        wait_for_calls(redis_client, "xread", 3)
        return relay

    return start


def test_an_idle_consumer_does_not_read_until_an_entry_comes(start_idle, redis_client):
    may_finish = threading.Event()
    relay = start_idle(lambda session, event: may_finish.wait(MAX_WAIT))
    reads = calls(redis_client, "xreadgroup")
    wait_for_calls(redis_client, "xread", 3)
    assert calls(redis_client, "xreadgroup") == reads
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: relay.facts.of(ConsumerBehind)[-1].pending == 1)
    wait_for_calls(redis_client, "xread", 3)
    may_finish.set()
    wait_until(lambda: relay.facts.of(ConsumerBehind)[-1].pending == 0)


@pytest.mark.extended
def test_an_idle_consumer_notices_that_its_lease_has_ended(start_idle, redis_client):
    start_idle()
    redis_client.delete(f"{KEY}:group:billing:turn")
    wait_until(lambda: redis_client.exists(f"{KEY}:group:billing:turn"))


@pytest.mark.extended
def test_an_idle_consumer_hands_its_shard_over(start_idle, redis_client):
    start_idle()
    # This token sorts first, so the shard is assigned to it.
    redis_client.zadd(f"{KEY}:group:billing:members", {"0": (time.time() + 600) * 1000})
    wait_until(lambda: not redis_client.exists(f"{KEY}:group:billing:turn"))


@pytest.mark.extended
def test_an_idle_consumer_recreates_its_deleted_group(start_idle, redis_client):
    start_idle()
    redis_client.xgroup_destroy(KEY, "billing")
    wait_until(lambda: group_info(redis_client))


@pytest.mark.extended
def test_a_full_consumer_does_not_hold_up_another(make_shop, redis_client, effects):
    may_finish = threading.Event()
    relay = make_shop(consumer_capacity=10, consumer_channel_capacity=10)
    relay.consumer("stuck", stream="orders")(lambda session, event: may_finish.wait(2 * MAX_WAIT))
    relay.consumer("billing", stream="orders")(write)
    for number in range(40):
        add_numbers(redis_client, f"C{number}", [1])
    relay.start()
    try:
        effects.wait_for(40)
        wait_until(lambda: group_is_done(redis_client))
        assert group_info(redis_client, "stuck")["lag"] > 0
    finally:
        may_finish.set()


async def test_a_huge_reply_does_not_fail_the_lease_renewal_of_another_consumer(redis_server, redis_client):
    ids = [redis_client.xadd(KEY, {"data": "x" * 250_000}) for _ in range(8)]
    settings = relaxed_settings(redis_url=redis_server.url)
    shared = SharedClients(settings)
    large = Group(settings, KEY, "large", shared)
    billing = Group(settings, KEY, "billing", shared)
    try:
        for group in (large, billing):
            await group.ensure()
            await group.take_lease("us", 1, 0)
        # Redis drops the connection, as the client would if the reply took longer than redis_timeout.
        redis_client.config_set("client-output-buffer-limit", "normal 1mb 0 0")
        fetched, lease = await asyncio.gather(large.fetch(ids), billing.keep_lease("us", 1, 0), return_exceptions=True)
        assert isinstance(fetched, BrokerUnavailableError)
        assert lease == ShardLease(ours=True, due=True)

        await large.wait("0")
        connections = len(redis_client.client_list())
        assert len(await large.fetch(ids[:1])) == 1
        assert not await large.wait(ids[-1])
        await until(lambda: len(redis_client.client_list()) <= connections)
    finally:
        redis_client.config_set("client-output-buffer-limit", "normal 0 0 0")
        for each in (large, billing, shared):
            await each.close()
