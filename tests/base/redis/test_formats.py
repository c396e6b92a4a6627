"""Shards, entries and snapshots name their format. What a later release has stored is refused, and nothing is lost."""

import logging

import pytest
from websockets.asyncio.server import serve

from tests.support import consumers
from tests.support.cli import run_cli
from tests.support.hub import ELSEWHERE, Peer, add, key
from tests.support.losses import wait_until_seen
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerError, Event, Stream, migrate
from zzol_relay.hub import Rules
from zzol_relay.telemetry import LoopFailed, ShardUnusable

ROOMS = [Stream(name="room", shards=2)]
SHARD, SNAPSHOT = f"{key('A')}:shard", f"{key('A')}:projection:sum:1"
MESSAGE = "has format 2, and this release of zzol-relay reads only format 1; upgrade this process"


@pytest.fixture
def engine(sqlite_engine):
    migrate(sqlite_engine)
    return sqlite_engine


def refusal(loop):
    return lambda fact: isinstance(fact, LoopFailed) and fact.loop.startswith(loop) and MESSAGE in fact.error


def sums(relay):
    return relay.projection("sum", stream="room", state=int, apply=lambda n, entry: ((n or 0) + entry.json(), None))


async def test_new_data_is_marked_and_data_without_a_mark_is_read(engine, make_relay, redis_client):
    add(redis_client, "A", 1)
    async with make_relay(engine, ROOMS, start=False) as relay:
        await relay.publish("room:A", "t", 2)
        consumers.record(relay, engine, [Event("room:A", "t", 4)])
        await until(lambda: redis_client.xlen(key("A")) == 3)
        async with sums(relay) as total:
            assert total["A"] == 7
        assert [fields.get("zzolformat") for _, fields in redis_client.xrange(key("A"))] == [None, "1", "1"]
        assert [redis_client.hget(name, "format") for name in (SHARD, SNAPSHOT)] == ["1", "1"]
        redis_client.xtrim(key("A"), maxlen=0, approximate=False)
        assert [redis_client.hdel(name, "format") for name in (SHARD, SNAPSHOT)] == [1, 1]
        async with sums(relay) as total:
            assert total["A"] == 7


@pytest.mark.extended
@pytest.mark.parametrize("what", ["entry", "shard"])
async def test_live_readers_stop_and_go_on_when_it_is_gone(what, engine, make_relay, redis_client, caplog):
    got = []
    async with (
        make_relay(engine, ROOMS, start=False, worker=False) as relay,
        relay.subscribe("room", lambda stream, entries: got.extend(each.json() for each in entries)),
        sums(relay) as total,
        relay.hub("room", tokens=None, anonymous=True, rules={"room": Rules(history=100)}) as hub,
        serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options) as server,
    ):
        peer = await Peer.open(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
        await peer.ask("connect")
        await peer.subscribe("A")
        add(redis_client, "A", 1)
        if what == "entry":
            # The loop does not run in between, so one read may have them all.
            (unknown,) = add(redis_client, "A", 100, zzolformat="2")
        else:
            await peer.has(1)
            redis_client.hset(SHARD, mapping={"format": "2", "epoch": "of a later release"})
        add(redis_client, "A", 2)
        await relay.facts.until(refusal("subscription"))
        add(redis_client, ELSEWHERE, 50)
        await until(lambda: 50 in got and peer.data)
        assert (got, total["A"], peer.data) == ([1, 50], 1, [1])
        assert sum(MESSAGE in each.getMessage() for each in caplog.records if each.levelno == logging.ERROR) == 1

        # A process that starts now does not make up a state, and a hub has no history with a hole.
        async with make_relay(engine, ROOMS, start=False, worker=False) as late, sums(late) as refused:
            assert not refused.available
            with pytest.raises(BrokerError, match=MESSAGE):
                await refused.load("A", timeout=0.01)
        answer = await peer.ask("history", channel="room:A", limit=10)
        assert [each["data"] for each in answer.get("publications", ())] in ([], [1])

        if what == "entry":
            redis_client.xdel(key("A"), unknown)
            await peer.has(1, 2)
            assert (got, total["A"]) == ([1, 50, 2], 3)
        await peer.cut()


@pytest.mark.extended
@pytest.mark.parametrize("what", ["entry", "stray entry", "shard"])
def test_a_consumer_acknowledges_nothing_and_makes_way(what, engine, make_relay, redis_client):
    effects, stream = consumers.Effects(engine), consumers.KEY
    relay = make_relay(engine, [consumers.ORDERS], start=False, **{**consumers.FAST, "max_attempts": 2})
    relay.consumer("billing", stream="orders")(consumers.write)
    relay.start()
    consumers.add_entry(redis_client, "a", 1)
    wait_until(lambda: effects.count() and consumers.group_is_done(redis_client))
    if what != "shard":
        unknown = consumers.add_entry(redis_client, "a", 2, zzolformat="2")
    else:
        redis_client.hset(f"{stream}:shard", "format", "2")
    consumers.add_entry(redis_client, "a", 3)
    relay.facts.wait_for(refusal("consumer billing zzol"), count=3)

    assert effects.of("a") == [1]
    assert not relay.consumer_dead_letters.count()
    group = consumers.group_info(redis_client)
    assert group["pending"] + group["lag"] == (1 if what == "shard" else 2)
    assert not redis_client.exists(f"{stream}:group:billing:turn")
    if what == "entry":
        # A process of the later release handles it.
        redis_client.xack(stream, "billing", unknown)
    elif what == "stray entry":
        redis_client.xdel(stream, unknown)
    else:
        redis_client.hset(f"{stream}:shard", "format", "1")
    wait_until(lambda: effects.of("a") == [1, 3])


@pytest.mark.parametrize("known_before", [False, True])
def test_a_worker_keeps_the_events_of_that_shard(known_before, engine, make_relay, redis_client):
    relay = make_relay(engine, ROOMS, start=known_before, max_attempts=1, commit_wait=0.1)
    if known_before:
        wait_until(lambda: redis_client.hget(SHARD, "epoch"))
    redis_client.hset(SHARD, "format", "2")
    if not known_before:
        relay.start()
    consumers.record(relay, engine, [Event("room:A", "t", 1), Event(f"room:{ELSEWHERE}", "t", 2)])
    assert MESSAGE in relay.facts.wait_for(ShardUnusable)[0].error
    wait_until(lambda: statuses(engine).get("PUBLISHED") == 1)
    assert not redis_client.exists(key("A"))
    redis_client.hset(SHARD, "format", "1")
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 2}, 20)


@pytest.mark.extended
async def test_a_snapshot_is_neither_read_nor_replaced(engine, make_relay, redis_client):
    later = {"format": "2", "snapshot": "no JSON", "state:A": "5"}
    redis_client.hset(SNAPSHOT, mapping=later)
    add(redis_client, "A", 1)
    async with make_relay(engine, ROOMS, start=False, worker=False) as relay, sums(relay) as total:
        with pytest.raises(BrokerError, match=MESSAGE):
            await total.load("A", timeout=0.01)
    assert redis_client.hgetall(SNAPSHOT) == later


@pytest.mark.extended
@pytest.mark.parametrize("what", ["entry", "shard", "snapshot"])
def test_check_names_it_and_reshard_refuses(what, engine, make_relay, redis_client, cli_env):
    def line():
        return run_cli("check", "--json", **cli_env).line("formats")

    with make_relay(engine, ROOMS, start=False) as relay:
        consumers.record(relay, engine, [Event("room:A", "t", 1)])
        wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})
        wait_until_seen(engine)
    found = line()
    assert found["verdict"] == "ok", found
    if what == "entry":
        add(redis_client, "A", 1, zzolformat="2")
    else:
        redis_client.hset(SHARD if what == "shard" else SNAPSHOT, "format", "2")
    found = line()
    assert found["verdict"] == "fail", found
    assert key("A") in found["found"]
    assert MESSAGE in found["found"]
    before = redis_client.xrange(key("A"))
    answer = run_cli("reshard", "room", "3", **cli_env)
    assert answer.code
    assert MESSAGE in answer.err
    assert redis_client.xrange(key("A")) == before
    assert not make_relay(engine, ROOMS, start=False).pauses.list()
