"""Subscriptions while Redis or the network fails: nothing is skipped or repeated, and every loss is reported."""

import asyncio
import random
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from loadtest.harness.proxy import TcpProxy
from loadtest.harness.sentinel import QUICK
from tests.support.direct import tap
from tests.support.restorable_redis import RestorableRedis, restorable_redis
from tests.support.sentinel import relaxed_sentinel
from tests.support.subscriptions import KEY, add
from tests.support.timeouts import SHORT, relaxed_settings
from tests.support.waiting import until
from zzol_relay import BrokerError, Event, Stream
from zzol_relay.embedded import RedisServer
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.telemetry import DataLossDetected, EntriesMissed, LoopFailed


@pytest.fixture
def older() -> Iterator[RestorableRedis]:
    with restorable_redis() as server:
        yield server


@pytest.fixture
def client(older: RestorableRedis) -> Iterator[redis.Redis]:
    with older.client() as connected:
        yield connected


def learn(url: str) -> OutboxPublisher:
    """Give the shard an epoch, as every relay does when it connects."""
    publisher = OutboxPublisher(relaxed_settings(redis_url=url), [Stream(name="room", retention=0)], lambda event: None)
    publisher.refresh_epochs()
    return publisher


@pytest.mark.extended
@pytest.mark.parametrize("clock", ["ahead", "behind"])
@pytest.mark.parametrize("with_epoch", [True, False], ids=["epoch", "no epoch"])
async def test_a_redis_restored_from_an_older_copy_repeats_and_hides_nothing(
    clock, with_epoch, older, client, subscription, heard, facts
):
    """New entries come even if their ids are not above the last one read."""
    add(client, 1, id="1000-0")
    if with_epoch:
        learn(older.server.url).close()
    async with subscription(older.server.url):
        add(client, 2, id="2000-0")
        add(client, 3, id="3000-0")
        await heard.wait(2)
        await asyncio.to_thread(older.save)
        add(client, 4, id="4000-0")
        add(client, 5, id="5000-0")
        await heard.wait(4)
        await asyncio.to_thread(older.come_back)
        # Another event under an id that was given before.
        add(client, 6, id="4000-0" if clock == "behind" else "*")
        await facts.until(DataLossDetected)
        assert await heard.wait(5) == [2, 3, 4, 5, 6]
        add(client, 7)
        assert await heard.wait(6) == [2, 3, 4, 5, 6, 7]
    (loss,) = facts.of(DataLossDetected)
    assert loss.stream_key == KEY


@pytest.mark.extended
async def test_an_older_copy_from_before_the_start_delivers_nothing_old(older, subscription, heard, facts, client):
    """The reader has seen none of its entries. It recognises the shard by its birth."""
    add(client, 1, id="1000-0")
    learn(older.server.url).close()
    await asyncio.to_thread(older.save)
    add(client, 2, id="2000-0")
    async with subscription(older.server.url):
        add(client, 3)
        await heard.wait(1)
        await asyncio.to_thread(older.come_back)
        await facts.until(DataLossDetected)
        add(client, 4)
        assert await heard.wait(2) == [3, 4]
        await asyncio.to_thread(older.server.kill)
        older.dump.unlink()
        await asyncio.to_thread(older.server.start)
        learn(older.server.url).close()
        add(client, 5, id="1000-0")
        assert await heard.wait(3) == [3, 4, 5]


@pytest.mark.extended
async def test_a_cause_that_only_a_later_release_knows(older, client, subscription, heard, facts):
    publisher = await asyncio.to_thread(learn, older.server.url)
    async with subscription(older.server.url):
        add(client, 1)
        await heard.wait(1)
        client.hset(f"{KEY}:shard", mapping={"epoch": "second", "cause": "second renamed"})
        client.client_kill_filter(_type="normal", skipme=True)
        await asyncio.to_thread(publisher.refresh_epochs)
        await facts.until(DataLossDetected)
    assert facts.of(DataLossDetected)[0].reason == "another process noticed it"
    publisher.close()


async def test_each_loss_is_reported_once(older, client, subscription, heard, facts, monkeypatch):
    """Either the subscription or a publisher notices it first."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.1)
    publisher = await asyncio.to_thread(learn, older.server.url)
    async with subscription(older.server.url):
        add(client, 1)
        await heard.wait(1)
        await asyncio.to_thread(older.save)
        add(client, 2)
        await heard.wait(2)
        await asyncio.to_thread(older.come_back)
        await facts.until(DataLossDetected)
        await asyncio.to_thread(publisher.refresh_epochs)
        # A new connection looks again.
        client.client_kill_filter(_type="normal", skipme=True)
        await asyncio.to_thread(facts.wait_for_beats, f"subscription {KEY}", 1)
        add(client, 3)
        assert await heard.wait(3) == [1, 2, 3]
        assert len(facts.of(DataLossDetected)) == 1
        # The next loss is another.
        client.hset(f"{KEY}:shard", "epoch", "third")
        client.client_kill_filter(_type="normal", skipme=True)
        await facts.until(DataLossDetected, count=2)
        add(client, 4)
        assert await heard.wait(4) == [1, 2, 3, 4]
    publisher.close()


@pytest.mark.extended
async def test_a_failover_to_a_replica_that_was_behind(subscription, heard, facts):
    """The new primary lacks the last acknowledged entries, and gets new ones before the subscription is back."""
    with (
        RedisServer(config=QUICK) as primary,
        RedisServer() as replica,
        TcpProxy("127.0.0.1", primary.port) as proxy,
        redis.Redis.from_url(primary.url) as old,
        redis.Redis.from_url(replica.url) as new,
    ):
        async with subscription(f"redis://127.0.0.1:{proxy.port}/0"):
            add(old, 1, 2)
            await heard.wait(2)
            new.execute_command("REPLICAOF", "127.0.0.1", str(primary.port))
            await until(lambda: new.xlen(KEY) == 2)
            new.execute_command("REPLICAOF", "NO", "ONE")
            add(old, 3)
            await heard.wait(3)
            proxy.stall()
            add(new, 4, 5)
            proxy.retarget("127.0.0.1", replica.port)
            proxy.cut()
            proxy.heal()
            assert await heard.wait(5) == [1, 2, 3, 4, 5]
            (loss,) = facts.of(DataLossDetected)
            assert "gone" in loss.reason


@pytest.mark.extended
async def test_sentinel_leads_to_the_new_primary(sentinel_servers, publisher, subscription, heard):
    primary, replica, sentinel = sentinel_servers
    with (
        TcpProxy("127.0.0.1", sentinel.port) as silent,
        # A server that is promoted ends its connections.
        redis.Redis.from_url(replica.url, retry=Retry(NoBackoff(), 3), retry_on_error=[redis.ConnectionError]) as new,
        redis.Redis(port=sentinel.port, decode_responses=True) as watch,
    ):
        # The first Sentinel never answers. There must be time left to ask the second.
        silent.stall()
        url = f"sentinel://127.0.0.1:{silent.port},127.0.0.1:{sentinel.port}/main/0"
        sender = publisher(url=url, redis_timeout=2 * SHORT)
        async with subscription(url, redis_timeout=2 * SHORT):
            await sender.publish(tap(1, data=1))
            assert await heard.wait(1) == [1]
            while True:
                try:
                    watch.execute_command("SENTINEL", "FAILOVER", "main")
                    break
                except redis.ResponseError:
                    # NOGOODSLAVE: it has not heard of the replica, or of its state, yet.
                    await asyncio.sleep(0.1)
            await until(lambda: new.execute_command("ROLE")[0] == b"master")
            await asyncio.to_thread(primary.kill)
            number = 3
            while new.xlen(KEY) < 5:
                try:
                    await sender.publish(tap(number, data=number))
                    number += 1
                    await asyncio.sleep(0.02)
                except BrokerError:
                    await sender.available()
            found = [int(fields[b"data"]) for _, fields in new.xrange(KEY)]
            await until(lambda: heard.numbers[-1] == found[-1])
            assert [number for number in heard.numbers if number in found] == found
        await sender.close()


@pytest.mark.extended
@pytest.mark.parametrize("way", ["publish", "publish_sync", "commit"])
async def test_a_primary_that_sentinel_has_replaced_is_left_though_it_accepts_writes(
    way, monkeypatch, sqlite_engine, make_relay, heard
):
    """Whatever is still written there is lost. If no Sentinel answers, the open connections go on."""
    monkeypatch.setattr("zzol_relay.base.redis.connections.sentinel._POLL_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.1)
    with (
        RedisServer() as old,
        RedisServer() as new,
        relaxed_sentinel(old) as sentinel,
        redis.Redis.from_url(sentinel.url) as watch,
        redis.Redis.from_url(new.url) as client,
    ):
        url = f"sentinel://127.0.0.1:{sentinel.port}/main"
        # A process that is late in reading the numbers of shards asks Redis for them, over another connection.
        slow = {"redis_timeout": 10, "heartbeat_interval": 300}
        relay = make_relay(sqlite_engine, [Stream(name="room")], start=False, redis_url=url, **slow)

        def commit(event: Event) -> None:
            with relay.begin(sqlite_engine) as connection:
                relay.record(connection, event)

        async def send(number: int) -> None:
            event = tap(data=number)
            in_thread: Any = commit if way == "commit" else relay.publish_sync
            await (relay.publish(event) if way == "publish" else asyncio.to_thread(in_thread, event))
            await asyncio.sleep(0.02)

        async with asyncio.timeout(40), relay, relay.subscribe("room", heard):
            for _ in range(3):
                await send(1)
            together = watch.pipeline(transaction=False).execute_command("SENTINEL", "REMOVE", "main")
            together.execute_command("SENTINEL", "MONITOR", "main", "127.0.0.1", new.port, 1).execute()
            while not client.exists(KEY):
                await send(2)
            await send(3)
            await until(lambda: 3 in heard.numbers)
            if way != "commit":
                sentinel.kill()
                for _ in range(10):
                    await send(4)
                await until(lambda: heard.numbers.count(4) == 10)


@pytest.mark.extended
async def test_a_former_primary_is_left(redis_client, monkeypatch, subscription, heard, facts):
    """It still answers, but gets no new entries."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.1)
    async with subscription():
        add(redis_client, 1)
        await heard.wait(1)
        redis_client.execute_command("REPLICAOF", "127.0.0.1", "1")
        await facts.until(lambda fact: isinstance(fact, LoopFailed) and "read only replica" in fact.error)
        redis_client.execute_command("REPLICAOF", "NO", "ONE")
        add(redis_client, 2)
        assert await heard.wait(2) == [1, 2]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(5))
async def test_cut_stalled_and_restarted_at_random(seed, own_redis, subscription, heard, facts):
    """Every entry comes once and in order."""
    chance = random.Random(seed)
    sent = 0
    with TcpProxy("127.0.0.1", own_redis.port) as proxy, redis.Redis.from_url(own_redis.url) as client:
        async with subscription(f"redis://127.0.0.1:{proxy.port}/0"):
            for _ in range(6):
                match chance.choice(("cut", "cut", "reset", "replies", "restart", "stall")):
                    case "cut":
                        await asyncio.to_thread(proxy.cut_after, server_bytes=chance.randrange(1, 4000))
                    case "reset":
                        await asyncio.to_thread(proxy.cut, reset=True)
                    case "replies":
                        await asyncio.to_thread(proxy.drop_replies, chance.randrange(2000))
                    case "restart":
                        await asyncio.to_thread(own_redis.restart)
                    case "stall":
                        await asyncio.to_thread(proxy.stall, "server")
                for _ in range(chance.randrange(1, 5)):
                    count = chance.randrange(1, 60)
                    add(client, *range(sent, sent + count))
                    sent += count
                    await asyncio.sleep(0)
                await asyncio.to_thread(proxy.heal)
            assert await heard.wait(sent, 20) == list(range(sent))
            assert not facts.of(DataLossDetected)
            assert not facts.of(EntriesMissed)


@pytest.mark.extended
async def test_missed_entries_are_counted(
    redis_proxy, proxied_url, redis_client, monkeypatch, subscription, heard, facts
):
    """They were trimmed while the subscription was disconnected."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.1)
    async with subscription(proxied_url) as reading:
        add(redis_client, 1)
        await heard.wait(1)
        redis_proxy.refuse()
        redis_proxy.cut()
        await facts.until(LoopFailed)
        add(redis_client, *range(2, 12))
        redis_client.xtrim(KEY, maxlen=3, approximate=False)
        redis_proxy.heal()
        assert await heard.wait(4) == [1, 9, 10, 11]
        (missed,) = await facts.until(EntriesMissed)
        assert missed == EntriesMissed(KEY, 7)
        add(redis_client, 12)
        await heard.wait(5)
        await asyncio.to_thread(facts.wait_for_beats, f"subscription {KEY}", 3)
        assert len(facts.of(EntriesMissed)) == 1
        (state,) = reading.feed.readers.states()
        assert (state.lag_entries, state.lag_ms) == (0, 0)


@pytest.mark.extended
async def test_a_reader_without_answers_counts_as_deaf(own_redis, subscription, facts):
    """It does not matter whether it is connected."""
    reading = subscription(own_redis.url, subscription_timeout=SHORT)
    async with reading:
        states = reading.feed.readers.states
        assert not states()[0].deaf
        await asyncio.to_thread(own_redis.kill)
        await facts.until(LoopFailed)
        await until(lambda: states()[0].deaf)
        assert states()[0].silent_for > SHORT
        await asyncio.to_thread(own_redis.start)
        await until(lambda: not states()[0].deaf)
