"""Clients come back to a room on a real Redis: after restarts, data loss and trimming, and many at once.

Those that start afresh get the application's snapshot, and all later entries.
"""

import asyncio
import random
import time
from typing import Any

import pytest

from tests.support.hub import Player, add, key, redis_hub
from zzol_relay import AttachRefusedError, BrokerUnavailableError, Entry, Settings
from zzol_relay.core.telemetry import DataLossDetected, HubAttached
from zzol_relay.embedded import RedisServer
from zzol_relay.hub import CLOSE_LOST, CLOSE_TRY_LATER, Snapshot
from zzol_relay.streams.history import HistoryReader
from zzol_relay.streams.keys import ShardKeys, shard_of, stream_key


def calls(client: Any) -> dict[str, int]:
    """How often each Redis command ran since the statistics were reset."""
    return {name.removeprefix("cmdstat_"): stat["calls"] for name, stat in client.info("commandstats").items()}


def neighbour(room: str) -> str:
    """Another room in the same shard."""
    return next(other for other in "BCDEFGHIJ" if key(other) == key(room))


@pytest.fixture
async def epoch(redis_server: RedisServer) -> str:
    """The epoch of the shard of room A. A hub has given it."""
    async with redis_hub(redis_server.url) as (_, hub):
        return (await Player().enter(hub, "A")).epoch


async def test_clients_stay_during_a_restart_of_redis(own_redis, own_client):
    """Redis keeps its data. Clients that come back meanwhile are served from memory."""
    async with redis_hub(own_redis.url) as (_, hub):
        inside = Player()
        first = await inside.enter(hub, "A")
        add(own_client, "A", 1, 2)
        await inside.get(1, 2)
        await asyncio.to_thread(own_redis.stop, keep_data=True)
        outside = Player()
        assert (await outside.enter(hub, "A", f"{first.epoch}:{first.id}")).how == "memory"
        await outside.get(1, 2)
        # Also in a room that nobody was in, and that got no entry.
        assert (await Player().enter(hub, "B", f"{first.epoch}:{first.id}")).how == "memory"
        await asyncio.to_thread(own_redis.start)
        add(own_client, "A", 3)
        await inside.get(1, 2, 3)
        await outside.get(1, 2, 3)
        assert not inside.closed
        assert (await Player().enter(hub, "A", inside.position)).epoch == first.epoch


async def test_a_loss_of_entries_closes_the_clients_of_its_shard_once(redis_server, redis_client, facts):
    """As after a restore of an older RDB file: the epoch is there, the last entries are not."""
    async with redis_hub(redis_server.url, facts, stall_timeout=0.2) as (_, hub):
        inside, elsewhere = Player(), Player()
        first = await inside.enter(hub, "A")
        await elsewhere.enter(hub, next(room for room in "BCDEFG" if key(room) != key("A")))
        add(redis_client, "A", 1, 2)
        await inside.get(1, 2)
        redis_client.copy(key("A"), "older")
        add(redis_client, "A", 3)
        await inside.get(1, 2, 3)
        redis_client.rename("older", key("A"))
        # The loss is noticed when the reader connects again.
        redis_client.client_kill_filter(_type="normal", skipme=True)
        assert await inside.ended() == CLOSE_LOST
        back = Player()
        attached = await back.enter(hub, "A", inside.position)
        assert (attached.recovered, attached.how) == (False, "epoch")
        assert attached.epoch != first.epoch
        add(redis_client, "A", 7)
        await back.get(7)
        assert 7 not in inside.numbers
        # One loss causes one new epoch only.
        await asyncio.sleep(0.3)
        assert not back.closed
        assert not elsewhere.closed
        assert redis_client.hget(ShardKeys(key("A")).shard, "epoch") == attached.epoch


async def test_a_loss_is_reported_once_and_before_later_entries(redis_server, redis_client, facts, monkeypatch):
    """Redis is emptied while clients are connected, and gets a new entry at once."""
    monkeypatch.setattr("zzol_relay.streams.live_reader._BLOCK", 0.1)
    async with redis_hub(redis_server.url, facts, stall_timeout=0.2) as (_, hub):
        inside = Player()
        await inside.enter(hub, "A")
        add(redis_client, "A", 1, 2)
        await inside.get(1, 2)
        with redis_client.pipeline() as pipeline:
            pipeline.flushall()
            pipeline.xadd(key("A"), {"type": "t", "subject": "room:A", "data": "3"})
            pipeline.execute()
        assert await inside.ended() == CLOSE_LOST
        assert inside.numbers == [1, 2]
        back = Player()
        await back.enter(hub, "A")
        add(redis_client, "A", 4)
        await back.get(4)
        await asyncio.to_thread(facts.wait_for_beats, f"subscription {key('A')}", 5)
        await asyncio.to_thread(facts.wait_for_beats, "hub room", 5)
        assert not back.closed
        assert sorted(fact.stream_key for fact in facts.of(DataLossDetected)).count(key("A")) == 1


async def test_foreign_entries_in_the_stream_do_no_harm(redis_server, redis_client, facts):
    """An entry with a field name that is not UTF-8, and an entry in the wrong shard, from a process that is configured
    with another number of shards."""
    async with redis_hub(redis_server.url, facts, replay_bytes=1) as (_, hub):
        player, late = Player(), Player()
        first = await player.enter(hub, "A")
        pipe = redis_client.pipeline(transaction=True)
        pipe.xadd(key("A"), {b"\xff": "x"})
        pipe.xadd(key("A"), {"type": "t", "subject": "room:A", "data": "1"})
        pipe.execute()
        await player.get(1)
        other = 1 - shard_of("room:A", 2)
        misplaced = redis_client.xadd(stream_key("zzol", "room", other), {"type": "t", "subject": "room:A"})
        await facts.until(lambda fact: getattr(fact, "last_id", "") == misplaced)
        add(redis_client, "A", 2)
        await player.get(1, 2)
        assert (await late.enter(hub, "A", f"{first.epoch}:{first.id}")).how == "stream"
        assert late.numbers == [1, 2]


async def test_a_client_cannot_resume_if_entries_after_its_id_were_trimmed(redis_server, redis_client, epoch):
    """The stream is not read for it: any client with a token could send such an id again and again."""
    ids = add(redis_client, "A", *range(10))
    redis_client.xtrim(key("A"), minid=ids[4], approximate=False)
    async with redis_hub(redis_server.url, replay_bytes=1) as (_, hub):

        async def enter(after: str) -> str:
            return (await Player().enter(hub, "A", f"{epoch}:{after}")).how

        redis_client.config_resetstat()
        assert [await enter(after) for after in ("1-0", ids[2])] == ["trimmed", "trimmed"]
        assert "xrevrange" not in calls(redis_client)
        assert [await enter(after) for after in (ids[4], ids[9])] == ["stream", "memory"]
        redis_client.xtrim(key("A"), maxlen=0, approximate=False)
        assert [await enter(after) for after in (ids[8], ids[9])] == ["trimmed", "memory"]


async def test_entries_that_are_trimmed_during_a_read_are_noticed(redis_server, redis_client):
    """The history is read in pages, and Redis trims between two of them."""
    ids = add(redis_client, "A", *range(400))

    def trim_meanwhile(entry: Entry) -> Entry:
        if entry.id == ids[-1]:
            redis_client.xtrim(key("A"), minid=ids[40], approximate=False)
        return entry

    reader = HistoryReader(Settings.load({}, redis_url=redis_server.url), key("A"), trim_meanwhile)
    assert (await reader.read("A", ids[0])).verdict == "trimmed"
    whole = await reader.read("A", ids[40])
    assert (whole.verdict, [entry.id for entry in whole.items]) == ("complete", ids[41:])
    await reader.close()


async def test_a_thousand_clients_that_come_back_at_once_share_a_few_redis_calls(
    redis_server, redis_client, epoch, facts
):
    ids = add(redis_client, "A", *range(200))
    async with redis_hub(redis_server.url, facts) as (_, hub):
        redis_client.config_resetstat()
        players = [Player() for _ in range(1000)]
        chance = random.Random(1)
        places = [chance.randrange(200) for _ in players]
        await asyncio.gather(
            *(player.enter(hub, "A", f"{epoch}:{ids[at]}") for player, at in zip(players, places, strict=True))
        )
        add(redis_client, "A", 200)
        for player, at in zip(players, places, strict=True):
            await player.get(*range(at + 1, 201))
            assert player.messages[0]["recovered"]
        ran = calls(redis_client)
        assert sum(ran.get(name, 0) for name in ("xrevrange", "xrange", "xinfo|stream", "hget")) <= 30, ran
        assert {fact.how for fact in facts.of(HubAttached)} <= {"stream", "memory"}
        # The message was encoded once for all clients.
        assert len({id(player.written[-1]) for player in players}) == 1


async def test_a_client_that_is_too_far_behind_does_not_affect_others(redis_server, redis_client, epoch):
    """The history is read backwards, so its limit affects only those that are furthest behind."""
    ids = add(redis_client, "A", *range(1000))
    async with redis_hub(redis_server.url, history_entries=600, replay_entries=10) as (_, hub):
        first, second = Player(), Player()
        far, near = await asyncio.gather(
            first.enter(hub, "A", f"{epoch}:{ids[100]}"), second.enter(hub, "A", f"{epoch}:{ids[700]}")
        )
        assert (far.how, near.how) == ("far", "stream")
        await second.get(*range(701, 1000))
    async with redis_hub(redis_server.url, history_bytes=4000) as (_, hub):
        assert (await Player().enter(hub, "A", f"{epoch}:{ids[100]}")).how == "far"


async def test_a_second_try_reads_on_where_the_first_one_stopped(redis_server, redis_client, epoch):
    first, _ = add(redis_client, "A", 0, 1)
    add(redis_client, neighbour("A"), *range(1000))
    async with redis_hub(redis_server.url, history_entries=400) as (_, hub):
        found = [(await Player().enter(hub, "A", f"{epoch}:{first}")).how for _ in range(4)]
        assert found == ["far", "far", "stream", "memory"]


async def test_reading_the_history_ends_when_redis_hangs(redis_proxy, proxied_url, redis_client):
    """All readers get an error within the timeout, and the next read works."""
    settings = Settings.load({}, redis_url=proxied_url, redis_timeout=0.2)
    reader = HistoryReader(settings, key("A"), lambda entry: entry)
    ids = add(redis_client, "A", 1, 2, 3)
    assert [entry.id for entry in (await reader.read("A", ids[0])).items] == ids[1:]
    redis_proxy.stall("server")
    outcomes = await asyncio.gather(*(reader.read("A", ids[0]) for _ in range(20)), return_exceptions=True)
    assert {type(each) for each in outcomes} == {BrokerUnavailableError}
    redis_proxy.resume()
    # A reader that is cancelled does not affect the others.
    quitter = asyncio.create_task(reader.read("A", ids[0]))
    patient = asyncio.create_task(reader.read("A", ids[1]))
    await asyncio.sleep(0)
    quitter.cancel()
    found: Any = await patient
    assert [entry.id for entry in found.items] == ids[2:]
    assert found.verdict == "complete"
    waiting = asyncio.create_task(reader.read("A", ids[1]))
    await asyncio.sleep(0)
    await reader.close()
    with pytest.raises(BrokerUnavailableError, match="closed"):
        await waiting


async def test_the_history_of_an_empty_shard(redis_server):
    reader: HistoryReader[Entry] = HistoryReader(
        Settings.load({}, redis_url=redis_server.url), "zzol:{room:0}", lambda entry: entry
    )
    history = await reader.read("A", "0-0")
    assert (history.epoch, history.verdict, list(history.items)) == ("", "complete", [])
    assert (await reader.read("A", "5-0")).verdict == "future"
    await reader.close()


STATE = b'{"op":"snapshot"}'


@pytest.mark.parametrize("instance", ["old", "new"])
async def test_a_quiet_room_whose_last_entry_was_trimmed(instance, redis_server, redis_client):
    """The snapshot is up to date, because nothing has happened in the room since."""
    async with redis_hub(redis_server.url) as (_, old):
        last = add(redis_client, "A", 1, 2)[-1]
        later = add(redis_client, neighbour("A"), *range(10))
        redis_client.xtrim(key("A"), minid=later[5], approximate=False)
        async with redis_hub(redis_server.url) as (_, new):
            player = Player()
            await player.enter({"old": old, "new": new}[instance], "A", None, lambda room: Snapshot([STATE], last))
            add(redis_client, "A", 3)
            await player.get(3)
            assert [message["op"] for message in player.messages] == ["attached", "snapshot", "event"]


async def test_a_quiet_room_in_a_busy_shard(redis_server, redis_client):
    last = add(redis_client, "A", 1, 2)[-1]
    add(redis_client, neighbour("A"), *range(500))
    async with redis_hub(redis_server.url, history_entries=200) as (_, hub):
        player = Player()
        await player.enter(hub, "A", None, lambda room: Snapshot([STATE], last))
        add(redis_client, "A", 3)
        await player.get(3)


@pytest.mark.parametrize("instance", ["old", "new"])
async def test_a_snapshot_from_before_a_data_loss(instance, own_redis, own_client):
    """The hub does not wait for the entry of the snapshot: it no longer exists."""
    async with redis_hub(own_redis.url) as (_, old):
        inside = Player()
        await inside.enter(old, "A")
        last = add(own_client, "A", 1, 2)[-1]
        await inside.get(1, 2)
        await asyncio.to_thread(own_redis.kill)
        await asyncio.to_thread(own_redis.start)
        await inside.ended()
        async with redis_hub(own_redis.url) as (_, new):
            began = time.monotonic()
            player = Player()
            await player.enter({"old": old, "new": new}[instance], "A", None, lambda room: Snapshot([STATE], last))
            assert time.monotonic() - began < 2
            add(own_client, "A", 3)
            await player.get(3)


async def test_without_redis_a_client_gets_its_answer_at_once(own_redis, own_client):
    """From memory if that reaches back to the snapshot. Otherwise the client has to come back later."""
    before = add(own_client, "A", 0, 1)[0]
    async with redis_hub(own_redis.url) as (_, hub):
        known = Player()
        await known.enter(hub, "A")
        after = add(own_client, "A", 2)[-1]
        await known.get(2)
        await asyncio.to_thread(own_redis.stop, keep_data=True)
        await Player().enter(hub, "A", None, lambda room: Snapshot([STATE], after))
        began = time.monotonic()
        with pytest.raises(AttachRefusedError, match="cannot be read now") as refused:
            await Player().enter(hub, "A", None, lambda room: Snapshot([STATE], before))
        assert refused.value.code == CLOSE_TRY_LATER
        assert time.monotonic() - began < 2
