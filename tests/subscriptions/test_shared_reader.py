"""Many shards over one connection, and subscriptions that read only some of them."""

import asyncio
import contextlib
import random
import sys
from collections.abc import Sequence
from typing import Any, cast

import pytest
import redis

from tests.support.subscriptions import add
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError, Entry, Stream, Subscription
from zzol_relay.base.redis.keys import stream_key, stream_keys
from zzol_relay.embedded import RedisServer, free_port
from zzol_relay.telemetry import DataLossDetected, LoopFailed

KEYS = stream_keys("zzol", "room", 40)
A, B, C = KEYS[:3]
FEW_AND_MANY = pytest.mark.parametrize("shards", [3, 40])


@pytest.fixture
def no_regular_checks(monkeypatch):
    """Nothing in the test may depend on the end of a blocking read."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._CHECK_INTERVAL_SECONDS", 600)


@pytest.fixture
def on_demand(subscription, heard):
    def make(*url: str, listener: Any = heard, **options: Any) -> Any:
        feed = subscription(*url, shards=len(KEYS)).feed
        return Subscription(feed, [listener], on_demand=True, **options), feed

    return make


def blocked(client: Any) -> list[str]:
    """Return the blocked connections that are newer than this client's. An earlier test's read may still be ending."""
    own = client.client_id()
    return [each["id"] for each in client.client_list() if "b" in each["flags"] and int(each["id"]) > own]


async def test_only_open_shards_are_read(no_regular_checks, redis_client, on_demand, heard):
    reading, feed = on_demand()
    async with asyncio.timeout(30), reading:
        add(redis_client, 1, key=A, id="5-0")
        assert (feed.readers.states(), reading.position(A), reading.epoch(A), reading.end(A)) == ((), "", "", "")
        await asyncio.gather(reading.open(A), reading.open(A))
        assert (reading.position(A), reading.end(A)) == ("5-0", "5-0")
        assert reading.epoch(A) == redis_client.hget(f"{A}:shard", "epoch")
        await until(lambda: blocked(redis_client))
        connection = blocked(redis_client)
        await reading.open(B)
        reading.close(A)
        for number, key in enumerate((A, C, B)):
            add(redis_client, number, key=key)
        assert await heard.wait(1) == [2]
        await until(lambda: blocked(redis_client) == connection)
        assert all(redis_client.pttl(key) != -1 for key in redis_client.keys("*:wake:*"))
        reading.close(B)
        await until(lambda: not blocked(redis_client))
    assert len(asyncio.all_tasks()) == 1


async def test_subscriptions_get_a_batch_in_the_order_of_their_starts(redis_client, on_demand):
    calls: list[str] = []
    first, feed = on_demand(listener=lambda *_: calls.append("first"))
    async with first, Subscription(feed, [lambda *_: calls.append("second")]):
        await first.open(A)
        add(redis_client, 1)
        await until(lambda: calls)
        first.close(A)
        add(redis_client, 2)
        await until(lambda: len(calls) > 2)
    assert calls == ["first", "second", "second"]


async def test_an_open_that_fails_or_is_cancelled_leaves_nothing(redis_proxy, proxied_url, on_demand):
    reading, feed = on_demand(proxied_url)
    async with reading:
        redis_proxy.refuse()
        with pytest.raises(BrokerUnavailableError, match="cannot be read"):
            await reading.open(A)
        redis_proxy.heal()
        *cancelled, kept = (asyncio.create_task(reading.open(key)) for key in (B, C, C))
        await asyncio.sleep(0)
        for task in cancelled:
            task.cancel()
        await kept
        assert list(feed.shards) == [C]
        late = asyncio.create_task(reading.open(A))
        await asyncio.sleep(0)
    with pytest.raises(BrokerUnavailableError, match="not running"):
        await late
    assert feed.shards == {}


@pytest.mark.extended
@FEW_AND_MANY
async def test_shards_open_and_close_while_entries_come_and_connections_break(
    shards, monkeypatch, redis_client, on_demand, facts
):
    """Each shard delivers exactly what is behind the position at which it was opened."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._CHECK_INTERVAL_SECONDS", 0.01)
    chance = random.Random(shards)
    got: dict[str, list[str]] = {}

    def listen(key: str, entries: Sequence[Entry]) -> None:
        got[key] += [entry.id for entry in entries]

    def behind(key: str) -> list[str]:
        return [got[key][0], *(id_ for id_, _ in redis_client.xrange(key, f"({got[key][0]}"))]

    reading, _ = on_demand(listener=listen, by_shard=True)
    async with reading:
        for number in range(1500):
            key = chance.choice(KEYS[:shards])
            add(redis_client, number, key=key)
            if key not in got:
                try:
                    await reading.open(key)
                except BrokerUnavailableError:
                    continue
                got[key] = [reading.position(key)]
            elif chance.random() < 0.1:
                reading.close(key)
                assert behind(key)[: len(got[key])] == got.pop(key)
            elif chance.random() < 0.01:
                redis_client.client_kill_filter(_type="normal", skipme=True)
            await asyncio.sleep(0)
        await until(lambda: all(got[key] == behind(key) for key in got))
    assert not reading.listener_errors
    assert not facts.of(DataLossDetected)


@FEW_AND_MANY
async def test_a_new_epoch_is_reported_before_the_next_entry(
    shards, no_regular_checks, redis_client, subscription, heard
):
    losses: list[tuple[str, bool]] = []

    def on_loss(loss: Any) -> None:
        losses.append((loss.stream_key, 2 in heard.numbers))

    async with subscription(shards=shards, on_loss=on_loss):
        add(redis_client, 1, key=B)
        await heard.wait(1)
        with redis_client.pipeline() as together:
            together.hset(f"{B}:shard", "epoch", "next")
            add(together, 2, key=B)
            add(together, 3, key=C)
            together.execute()
        assert sorted(await heard.wait(3)) == [1, 2, 3]
    assert losses == [(B, False)]


async def test_a_busy_shard_does_not_hide_the_loss_of_a_quiet_one(monkeypatch, redis_client, subscription, facts):
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._CHECK_INTERVAL_SECONDS", 0.05)
    add(redis_client, 1, key=KEYS[-1])
    async with subscription(shards=len(KEYS), listener=lambda *_: add(redis_client, 0)):
        add(redis_client, 0)
        redis_client.delete(KEYS[-1])
        (loss,) = await facts.until(DataLossDetected)
    assert loss.stream_key == KEYS[-1]


@pytest.mark.extended
async def test_a_broken_shard_does_not_stop_the_others(monkeypatch, redis_client, subscription, heard, facts):
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.1)
    async with subscription(shards=2, subscription_timeout=SHORT) as reading:
        redis_client.set(A, "not a stream")
        await facts.until(lambda fact: isinstance(fact, LoopFailed) and "WRONGTYPE" in fact.error)
        add(redis_client, 1, key=B)
        await heard.wait(1)
        await until(lambda: [state.deaf for state in reading.feed.readers.states()] == [True, False])
        redis_client.delete(A)
        add(redis_client, 2, key=A)
        assert await heard.wait(2) == [1, 2]


@pytest.mark.extended
async def test_all_streams_of_a_relay_share_one_connection(sqlite_engine, make_relay, redis_client):
    relay = make_relay(sqlite_engine, [Stream(name="room", shards=20), Stream(name="chat")], start=False)
    streams: list[str] = []
    assert blocked(redis_client) == []
    async with relay:
        for name in ("room", "chat"):
            await relay.subscribe(name, lambda stream, entries: streams.append(stream)).start()
            add(redis_client, 1, key=stream_key("zzol", name, 0))
        await until(lambda: sorted(streams) == ["chat", "room"])
        await until(lambda: len(blocked(redis_client)) == 1)


@pytest.mark.extended
async def test_a_cluster_behind_a_plain_url_gets_a_connection_for_each_shard(subscription, heard, facts):
    """After an outage, these connections come back one after another."""
    config = {"cluster-enabled": "yes", "cluster-port": str(free_port())}
    with RedisServer(config=config) as node, redis.Redis.from_url(node.url, decode_responses=True) as client:
        client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        await until(lambda: cast(Any, client.cluster("INFO"))["cluster_state"] == "ok", 30)
        async with subscription(node.url, shards=32):
            add(client, 1, key=B)
            assert await heard.wait(1) == [1]
            await until(lambda: len(blocked(client)) == 32)
            client.client_kill_filter(_type="normal", skipme=True)
            pauses = [failure.retry_in for failure in await facts.until(LoopFailed, count=32)]
    assert 0.1 < max(pauses) - min(pauses) < 1


async def test_starting_and_stopping_cost_the_same_however_many_subscriptions_run(on_demand, heard):
    reading, feed = on_demand()

    async def calls_to_start_and_stop() -> int:
        calls = []
        previous = sys.getprofile()
        sys.setprofile(lambda frame, event, argument: calls.append(event))
        try:
            await reading.start()
            await reading.stop()
        finally:
            sys.setprofile(previous)
        return len(calls)

    counts = []
    async with contextlib.AsyncExitStack() as stack:
        for more in (10, 300):
            for _ in range(more):
                await stack.enter_async_context(Subscription(feed, [heard], on_demand=True))
            counts.append(await calls_to_start_and_stop())
    assert counts[1] < counts[0] + 100
