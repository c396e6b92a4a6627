"""Subscriptions on a real Redis: every entry once and in order, whatever happens to Redis."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from tests.support.redis_kinds import ON_VALKEY_TOO
from tests.support.subscriptions import KEY, Heard, add
from tests.support.timeouts import SHORT
from tests.support.timing import within
from tests.support.waiting import until
from zzol_relay import Entry, Stream
from zzol_relay.base.redis.keys import stream_key
from zzol_relay.subscriptions.redis.reader import LiveReaders
from zzol_relay.telemetry import ListenerFailed, LoopFailed, LoopSucceeded


@ON_VALKEY_TOO
async def test_a_subscription_begins_at_the_end_and_reads_every_shard_in_order(redis_client, subscription, heard):
    add(redis_client, 1, 2)
    async with subscription(shards=3) as reader:
        for number in range(3, 1203):
            add(redis_client, number, key=stream_key("zzol", "room", number % 3))
        numbers = await heard.wait(1200)
        assert sorted(numbers) == list(range(3, 1203))
        for shard in range(3):
            of_shard = [number for number in numbers if number % 3 == shard]
            assert of_shard == sorted(of_shard)
        last = {key: redis_client.xinfo_stream(key)["last-generated-id"] for key in reader.positions}
        assert reader.positions == last
    add(redis_client, 9999)
    await asyncio.sleep(0.05)
    assert 9999 not in heard.numbers


async def test_a_backlog_comes_in_batches(redis_client, subscription, heard):
    """At most one read of 500 entries is in memory."""
    async with subscription(batch=True):
        pipeline = redis_client.pipeline()
        for number in range(1300):
            pipeline.xadd(KEY, {"data": str(number)})
        pipeline.execute()
        assert await heard.wait(1300) == list(range(1300))
    assert heard.batches >= 3


@ON_VALKEY_TOO
async def test_entries_are_parsed_only_when_needed(redis_client, subscription, heard):
    async with subscription():
        redis_client.xadd(
            KEY,
            {"id": "e", "type": "room.created", "subject": "room:A/1", "sequence": "00000000000000000012",
             "time": "2026-01-01T00:00:00.000000Z", "schemaversion": "3", "causationid": "before", "data": "5"},
            id="1700000000123-4",
        )  # fmt: skip
        redis_client.xadd(KEY, {"data": "6"})
        await heard.wait(2)
    entry, foreign = heard.entries
    assert not foreign.event_id
    assert (entry.id, entry.milliseconds) == ("1700000000123-4", 1700000000123)
    assert (entry.event_id, entry.type, entry.channel, entry.key) == ("e", "room.created", "room:A/1", "A/1")
    assert (entry.sequence, entry.schema_version, entry.causation_id, entry.correlation_id) == (12, 3, "before", None)
    assert (entry.data, entry.json(), entry.time) == (b"5", 5, "2026-01-01T00:00:00.000000Z")


async def test_a_listener_that_raises_misses_no_other_entry(redis_client, sqlite_engine, make_relay, heard, caplog):
    def listener(stream: str, entries: Sequence[Entry]) -> None:
        for entry in entries:
            shares.append(12 // entry.json())

    shares: list[int] = []
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False)
    async with relay, relay.subscribe("room", listener, heard) as reader:
        with redis_client.pipeline() as transaction:
            add(transaction, 1, 0, 2, 0, 3)
            transaction.execute()
        await heard.wait(5)
    assert (shares, reader.listener_errors) == ([12, 6, 4], 2)
    assert caplog.text.count("a listener raised") == 1


async def test_a_listener_can_ask_for_batches(redis_client, sqlite_engine, make_relay, heard):
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False)
    async with relay, relay.subscribe("room", heard, batch=True):
        with redis_client.pipeline() as transaction:
            add(transaction, 1, 2, 3)
            transaction.execute()
        assert (await heard.wait(3), heard.batches) == ([1, 2, 3], 1)


async def test_a_listener_that_removes_itself_is_not_called_again(redis_client, subscription, heard):
    def once(stream: str, entries: Sequence[Entry]) -> None:
        calls.append(entries)
        reader.remove(once)

    calls: list[Sequence[Entry]] = []
    reader = subscription(listener=once)
    reader.add(heard)
    async with reader:
        with redis_client.pipeline() as transaction:
            add(transaction, 1, 2, 3)
            transaction.execute()
        await heard.wait(3)
    assert len(calls) == 1


async def test_a_listener_that_raises_does_not_affect_others(redis_client, caplog, subscription, heard, facts):
    calls = 0

    def broken(stream: str, entries: Sequence[Entry]) -> None:
        nonlocal calls
        calls += 1
        raise ValueError("mine") if calls == 1 else asyncio.CancelledError

    reader = subscription(listener=broken)
    reader.add(heard)
    async with reader:
        add(redis_client, 1)
        await heard.wait(1)
        add(redis_client, 2)
        assert await heard.wait(2) == [1, 2]
        assert calls == reader.listener_errors == len(facts.of(ListenerFailed)) == 2
        reader.remove(broken)
        add(redis_client, 3)
        await heard.wait(3)
        assert calls == 2
    assert "a listener raised" in caplog.text


@pytest.mark.extended
@ON_VALKEY_TOO
async def test_if_redis_is_down_it_begins_at_the_time_of_its_start(own_redis, subscription, heard, own_client):
    """A game server that starts during an outage must get the events that were committed meanwhile."""
    add(own_client, 1)
    await asyncio.to_thread(own_redis.stop, keep_data=True)
    # The entry above must be older than the start, even by a coarse clock.
    await asyncio.sleep(0.05)
    async with subscription(own_redis.url):
        await asyncio.sleep(0.05)
        await asyncio.to_thread(own_redis.start)
        add(own_client, 2)
        assert await heard.wait(1) == [2]
        add(own_client, 3)
        assert await heard.wait(2) == [2, 3]


@pytest.mark.extended
async def test_a_silent_connection_is_given_up(
    redis_proxy, proxied_url, redis_client, monkeypatch, subscription, heard, facts
):
    """The connection is open, but no data arrives and nothing fails."""
    monkeypatch.setattr("zzol_relay.subscriptions.redis.reader._BLOCK_SECONDS", 0.2)
    async with subscription(proxied_url, redis_timeout=SHORT):
        add(redis_client, 1)
        await heard.wait(1)
        redis_proxy.stall("server")
        add(redis_client, 2)
        await facts.until(LoopFailed)
        redis_proxy.heal()
        add(redis_client, 3)
        assert await heard.wait(3) == [1, 2, 3]


async def test_stopping_is_quick_and_complete_and_keeps_the_positions(redis_client, subscription, heard, facts):
    reader = await subscription(shards=8).start()
    empty = stream_key("zzol", "room", 1)
    assert reader.positions[empty] == "0-0", "'' would mean that Redis was never reached"
    add(redis_client, 1)
    await heard.wait(1)
    with within(0.5):
        await reader.stop()
        await reader.stop()
    assert len(asyncio.all_tasks()) == 1
    assert facts.of(LoopSucceeded)
    assert reader.positions[empty] == "0-0"


def connections(client: Any) -> int:
    """Redis clients that wait in XREAD."""
    return sum(each["cmd"] == "xread" for each in client.client_list())


@pytest.mark.extended
async def test_subscriptions_of_a_stream_share_its_readers(sqlite_engine, make_relay, redis_client):
    """Twenty subscriptions need one connection. The last one to stop closes it."""
    relay = make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False)
    other = stream_key("zzol", "room", 1)
    async with relay:
        heards = [Heard() for _ in range(20)]
        subscriptions = [await relay.subscribe("room", heard).start() for heard in heards]
        add(redis_client, 1)
        add(redis_client, 2, key=other)
        for heard in heards:
            assert sorted(await heard.wait(2)) == [1, 2]
        await until(lambda: connections(redis_client) == 1)
        assert {state.stream_key for state in relay.subscriptions()} == {KEY, other}
        for each in subscriptions[1:]:
            await each.stop()
        add(redis_client, 3)
        await heards[0].wait(3)
        assert [heard.numbers for heard in heards[1:]] == [heards[1].numbers] * 19
        await subscriptions[0].stop()
        assert relay.subscriptions() == ()
        # The next subscription begins at the end of the stream.
        add(redis_client, 4)
        again = Heard()
        async with relay.subscribe("room", again):
            add(redis_client, 5)
            assert await again.wait(1) == [5]


@pytest.mark.extended
async def test_a_new_subscription_gets_nothing_from_before_its_start(
    sqlite_engine, make_relay, redis_client, monkeypatch
):
    """This also holds if it joins a reader that is behind."""
    relay = make_relay(sqlite_engine, start=False)
    async with relay:
        first, second = Heard(), Heard()
        await relay.subscribe("room", first).start()

        async def late(readers: LiveReaders, shards: Any) -> dict[str, str]:
            # The reader has not run yet, so it is behind when the second subscription joins.
            add(redis_client, *range(600))
            end: str = redis_client.xinfo_stream(KEY)["last-generated-id"]
            assert shards[0].position != end
            return {KEY: end}

        monkeypatch.setattr(LiveReaders, "ends", late)
        async with relay.subscribe("room", second) as two:
            assert two.positions == {KEY: redis_client.xinfo_stream(KEY)["last-generated-id"]}
            add(redis_client, 1000)
            assert await second.wait(1) == [1000]
            assert await first.wait(601) == [*range(600), 1000]
    # The relay has stopped the first one.
    add(redis_client, 1001)
    await asyncio.sleep(0.05)
    assert first.numbers[-1] == 1000


async def test_a_cancelled_start_leaves_nothing_running(redis_proxy, proxied_url, subscription):
    redis_proxy.stall()
    reader = subscription(proxied_url)
    starting = asyncio.create_task(reader.start())
    await until(lambda: redis_proxy.open)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(starting, 0.05)
    assert len(asyncio.all_tasks()) == 1
    assert reader.feed.shards == {}
    redis_proxy.heal()
    await asyncio.to_thread(redis_proxy.wait_for, lambda proxy: proxy.connections == 1 and proxy.open == 0)
