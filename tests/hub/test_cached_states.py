"""A client that joins from a cached snapshot or a backend's old position gets every later event, or is told."""

import asyncio
import contextlib
import pickle

import pytest

from tests.support.directives import Backend, player
from tests.support.hub import NEIGHBOUR, add, key
from tests.support.outbox import execute
from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay import hub
from zzol_relay.base.matched_texts import STATE_IS_BEHIND
from zzol_relay.hub import Rules, Snapshot
from zzol_relay.hub.sql.channel_log import ChannelLog


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve):
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


async def join(served, channel="room:A"):
    peer = await player(served, allow=["room", "log"])
    return peer, await peer.ask("subscribe", channel=channel)


def trim_all(redis_client):
    add(redis_client, NEIGHBOUR, "another room's")
    redis_client.xtrim(key("A"), maxlen=1, approximate=False)


def is_behind(reply):
    return reply.get("temporary") and STATE_IS_BEHIND in reply["message"]


@pytest.mark.parametrize("channel", ["room:A", "log:A"])
@pytest.mark.parametrize("earlier", [(), (1,)])
async def test_a_cached_snapshot_is_followed_by_all_later_events(backend, channel, earlier):
    backend.record(channel, *earlier)
    await backend.relay.publish(channel, "t", "before")
    await asyncio.sleep(0.005)
    cached = await backend.relay.snapshot(channel, lambda session: earlier)
    await backend.relay.publish(channel, "t", "direct")
    backend.record(channel, 2, 3)
    peer, _ = await join(await backend.serve(snapshot=lambda member: cached), channel)
    await peer.has("direct", 2, 3)


@pytest.mark.parametrize(
    "change", ["status = 'PENDING', stream_entry_id = ''", "replays = 1, stream_entry_id = '3000000000000-0'"]
)
async def test_a_pickled_snapshot_before_an_unmarked_or_replayed_row(backend, change):
    cached = pickle.loads(pickle.dumps(await backend.relay.snapshot("room:A", lambda session: 0)))
    backend.record("room:A", 1, 2)
    execute(backend.engine, f"UPDATE zzol_outbox_event SET {change} WHERE sequence = 1")
    peer, _ = await join(await backend.serve(snapshot=lambda member: cached))
    await peer.has(*(1, 2) if "PENDING" in change else (2,))


@pytest.mark.parametrize("kind", ["of the relay", "with an id", "whose later rows are deleted"])
async def test_a_snapshot_is_refused_only_once_a_later_event_is_trimmed(backend, redis_client, caplog, kind):
    backend.record("room:A", 1)
    cached = await backend.relay.snapshot("room:A", lambda session: 1)
    if kind == "with an id":
        cached = Snapshot(1, redis_client.xrevrange(key("A"), count=1)[0][0])
    add(redis_client, NEIGHBOUR, "another room's")
    trim_all(redis_client)
    assert (await join(await backend.serve(snapshot=lambda member: cached)))[1]["data"] == 1, "the room is quiet"

    backend.record("room:A", 2)
    trim_all(redis_client)
    if kind == "whose later rows are deleted":
        execute(backend.engine, "DELETE FROM zzol_outbox_event")
    assert is_behind((await join(await backend.serve(snapshot=lambda member: cached)))[1])
    assert "trimmed" in caplog.text


async def test_an_occupied_room_knows_its_trimmed_direct_events(backend, redis_client):
    (first,) = add(redis_client, "A", 1)
    served = await backend.serve(snapshot=lambda member: Snapshot(1, first))
    ann, _ = await join(served)
    add(redis_client, "A", 2, 3)
    await ann.has(2, 3)
    trim_all(redis_client)
    served.hub._rooms.get("room:A").buffer.drop_trimmed(lambda entry_id: True)
    assert is_behind((await join(served))[1])


async def test_a_fresh_snapshot_needs_no_query(backend, redis_client, monkeypatch):
    backend.record("room:A", 1)
    trim_all(redis_client)
    served = await backend.serve(snapshot=lambda member: backend.relay.snapshot(member.channel, lambda session: 1))
    queries = []
    monkeypatch.setattr(ChannelLog, "_union", lambda *arguments: queries.append(arguments))
    assert ((await join(served))[1]["data"], queries) == (1, [])


async def test_a_backends_old_position_is_followed_by_its_events_or_refused(backend, redis_client, caplog):
    async with Site().running() as site:
        options = {
            "backend": hub.Backend(secret="s" * 20, subscribe=site.url("subscribe"), timeout=20),
            "rules": {"room": Rules(subscribe="backend")},
            "command_timeout": 60,
            "history_entries": 5,
        }
        backend.record("room:A", 1)
        old = await (await backend.serve()).hub.history("room:A")
        site.answers["subscribe"] = {"result": {"data": 1, "offset": old["offset"], "epoch": old["epoch"]}}
        # The hub can't search this far back, but the room was quiet there.
        add(redis_client, NEIGHBOUR, *range(20))
        backend.record("room:A", 2)
        peer, _ = await join(await backend.serve(**options))
        await until(lambda: peer.data == [2])
        assert "may miss direct events" in caplog.text
        trim_all(redis_client)
        assert is_behind((await join(await backend.serve(**options)))[1])


async def test_a_snapshot_that_is_too_far_back_is_refused_with_the_limits_to_raise(backend, redis_client, caplog):
    cached = await backend.relay.snapshot("room:A", lambda session: 0)
    backend.record("room:A", 1)
    add(redis_client, NEIGHBOUR, *range(20))
    assert is_behind((await join(await backend.serve(snapshot=lambda member: cached, history_entries=5)))[1])
    (fix,) = [each.fix for each in caplog.records if "initial state" in each.message]
    assert "history_entries" in fix
