"""Offset 0 without an epoch always lets a client in, with all that the channel still has."""

import contextlib

import pytest

from tests.support.directives import Backend, player
from tests.support.hub import NEIGHBOUR, add, key
from tests.support.outbox import execute
from zzol_relay.hub import Rules, Snapshot
from zzol_relay.hub.redis.history import HistoryReader

SINCE = {"recover": True}
GET_STATE = {"recover": True, "flag": 2}


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve):
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


@pytest.fixture
def trimmed(redis_client):
    """Room A has lost its event 0, and has 1 to 300. That is more than a replay buffer holds."""
    add(redis_client, "A", *range(301))
    redis_client.xtrim(key("A"), maxlen=300, approximate=False)


@pytest.mark.parametrize("asked", [SINCE, GET_STATE])
async def test_a_trimmed_shard_gives_what_is_left(serve, redis_client, trimmed, asked):
    server = await serve()
    new, old = await server.peer(), await server.peer()
    assert (await new.subscribe(NEIGHBOUR, **asked)).get("recovered") is False
    assert (await old.subscribe("A", **asked)).get("recovered") is False
    add(redis_client, NEIGHBOUR, "first")
    add(redis_client, "A", 301)
    await new.has("first")
    await old.has(*range(1, 302))
    assert (await (await server.peer(like=old)).subscribe())["recovered"]


@pytest.mark.extended
async def test_other_positions_are_refused(serve, trimmed):
    server = await serve()
    epoch = (await server.hub.history("room:A"))["epoch"]
    for position in ({"epoch": epoch}, {"epoch": "_"}, {"offset": 1}):
        assert (await (await server.peer()).subscribe(**GET_STATE, **position))["code"] == 112


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"rules": {"room": Rules(history=0)}}, 0),
        ({"rules": {"room": Rules(history=3)}}, 3),
        ({"history_entries": 10}, 11),
        ({"max_buffered": 20_000}, 61),
    ],
)
async def test_the_limits_keep_the_newest(serve, redis_client, trimmed, options, count):
    peer = await (await serve(**options)).peer()
    assert (await peer.subscribe(**GET_STATE)).get("recovered") is False
    add(redis_client, "A", 301)
    await peer.has(*range(301 - count, 302))


@pytest.mark.extended
async def test_only_a_client_that_loads_its_own_state_goes_without_the_snapshot(serve, redis_client, trimmed):
    server = await serve(snapshot=lambda member: Snapshot("state"))
    own, other = await server.peer(), await server.peer()
    assert "data" not in await own.subscribe(**GET_STATE)
    assert (await other.subscribe(**SINCE))["data"] == "state"
    add(redis_client, "A", 301)
    await own.has(*range(1, 302))
    await other.has(301)


@pytest.mark.extended
async def test_a_room_reads_the_shard_for_its_first_client_only(serve, trimmed, monkeypatch):
    reads, read_back = [], HistoryReader._read_back

    def spy(self, reading, last):
        reads.extend(reading)
        return read_back(self, reading, last)

    monkeypatch.setattr(HistoryReader, "_read_back", spy)
    server = await serve()
    for _ in range(3):
        assert "epoch" in await (await server.peer()).subscribe(NEIGHBOUR, **GET_STATE)
    assert len(reads) == 1


@pytest.mark.extended
async def test_events_that_are_repaired_later_arrive(backend, redis_client):
    backend.record("room:A", 1, 2)
    backend.send()
    redis_client.flushall()
    peer = await (await backend.serve()).peer()
    assert (await peer.subscribe(**GET_STATE)).get("recovered") is False
    for _ in range(3):
        backend.send()
    await peer.has(1, 2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("deleted", "rules", "first"),
    [
        ("sequence IN (1, 2, 500)", Rules(), 501),
        ("sequence > 0", Rules(), 601),
        ("sequence = 1", Rules(history=3), 598),
    ],
)
async def test_a_durable_channel_begins_behind_its_last_deleted_event(backend, deleted, rules, first):
    backend.record("log:A", *range(1, 601), send=False)
    execute(backend.engine, f"DELETE FROM zzol_outbox_event WHERE {deleted}")
    ann = await player(await backend.serve(rules={"log": rules}), allow=["log"])
    reply = await ann.ask("subscribe", channel="log:A", **GET_STATE)
    assert (reply.get("recovered"), reply.get("offset")) == (False, first - 1)
    backend.record("log:A", 601, send=False)
    await ann.has(*range(first, 602))


@pytest.mark.parametrize("channel", ["room:A", "log:A"])
async def test_the_server_subscribes_a_client_from_what_is_left(backend, redis_client, channel):
    backend.record(channel, 1, 2, 3)
    backend.send()
    redis_client.xtrim(key("A"), maxlen=2, approximate=False)
    execute(backend.engine, "DELETE FROM zzol_outbox_event WHERE sequence = 1")
    server = await backend.serve(rules={"room": Rules(history=1), "log": Rules(history=1)})
    ann = await player(server)
    await server.hub.subscribe(channel, "ann", since=(0, ""))
    await ann.has(2, 3)
