"""Durable streams: clients get each recorded event once and in order, whatever Redis has."""

import asyncio
import contextlib
import json
import random
import threading
from types import SimpleNamespace

import pytest
from sqlalchemy import event
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from loadtest.harness.proxy import TcpProxy
from tests.support.hub import NEIGHBOUR, TOKENS, add, key
from tests.support.outbox import column, execute
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import BrokerUnavailableError, Event, Stream
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.hub import Forward, NotRecoverableError, RefusedError, Rules, Snapshot, hub
from zzol_relay.hub.durable import streams as durable_streams
from zzol_relay.hub.rooms.shard import HubShard
from zzol_relay.hub.sql.channel_log import ChannelLog
from zzol_relay.subscriptions.redis.reader import _Reader

STREAMS = [Stream(name="room", shards=2, durable=True, retention=0), Stream(name="chat")]
START = {"recover": True}


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch):
    monkeypatch.setattr(hub, "CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(durable_streams, "LIVE_GRACE_SECONDS", 0.05)


@pytest.fixture(autouse=True)
def _long_hub_timeouts(monkeypatch):
    """They do not go on without a server that is only slow."""
    monkeypatch.setattr(durable_streams, "_STARTUP_TIMEOUT_SECONDS", 10)
    monkeypatch.setattr("zzol_relay.hub.rooms.rooms._SHARD_OPEN_TIMEOUT_SECONDS", 8)


@pytest.fixture
def no_checks(monkeypatch, _quick_checks):
    """Only entries and clients make the hub read the database."""
    monkeypatch.setattr(hub, "CHECK_INTERVAL_SECONDS", 3600)


class Backend:
    """Records events, and publishes them when the test says so."""

    def __init__(self, engine, make_relay, serve, exits):
        self.engine, self._make_relay, self._serve, self._exits = engine, make_relay, serve, exits
        self.relay = self.make_relay()
        self.relay.run_once()

    def make_relay(self, streams=STREAMS, **settings):
        relay = self._make_relay(self.engine, streams, start=False, mode="polling", **settings)
        self._exits.push_async_exit(relay)
        return relay

    async def serve(self, streams=STREAMS, settings=None, **options):
        return await self._serve(relay=self.make_relay(streams, **settings or {}), **options)

    def record(self, *data, room="A", send=True, **fields):
        with Session(self.engine) as session, session.begin():
            self.relay.record_all(session, [Event(f"room:{room}", "t", each, **fields) for each in data])
        if send:
            self.relay.run_once()

    def change(self, assignment, where="1 = 1"):
        execute(self.engine, f"UPDATE zzol_outbox_event SET {assignment} WHERE {where}")

    def delete(self, where="1 = 1"):
        execute(self.engine, f"DELETE FROM zzol_outbox_event WHERE {where}")

    def pause(self):
        execute(
            self.engine, "INSERT INTO zzol_relay_pause VALUES ('stream', 'room', 'test', 'ann', '2026-01-01 00:00:00')"
        )

    def resume(self):
        execute(self.engine, "DELETE FROM zzol_relay_pause")

    @property
    def epoch(self):
        return column(self.engine, "SELECT durable_epoch FROM zzol_relay_stream WHERE name = 'room'")[0]

    def since(self, offset):
        return {"recover": True, "offset": offset, "epoch": self.epoch}


@pytest.fixture
async def exits():
    async with contextlib.AsyncExitStack() as exits:
        yield exits


@pytest.fixture
def backend(sqlite_engine, make_relay, exits, serve):
    return Backend(sqlite_engine, make_relay, serve, exits)


@pytest.fixture
def on_mysql(engine, relay_tables, make_relay, exits, serve):
    return Backend(engine, make_relay, serve, exits)


@pytest.fixture
def outbox(monkeypatch):
    """Counts the reads of all hubs. They fail while ``down``, and wait while ``open`` is not set."""
    state = SimpleNamespace(down=False, reads=0, at_once=0, most_at_once=0, open=threading.Event())
    state.open.set()
    read, lock = ChannelLog.read, threading.Lock()

    def counted(log, work):
        with lock:
            state.reads, state.at_once = state.reads + 1, state.at_once + 1
            state.most_at_once = max(state.most_at_once, state.at_once)
        try:
            state.open.wait()
            if state.down:
                raise OperationalError("SELECT", (), Exception(2003, "Can't connect to MySQL server"))
            return read(log, work)
        finally:
            with lock:
                state.at_once -= 1

    monkeypatch.setattr(ChannelLog, "read", counted)
    yield state
    state.open.set()


def offsets(reply):
    return [each["offset"] for each in reply["publications"]]


def data_of(reply):
    return [json.loads(bytes(each["data"])) for each in reply["publications"]]


# Recovery


async def test_a_client_recovers_on_another_server_after_redis_has_lost_everything(on_mysql, redis_client):
    first = await on_mysql.serve()
    ann = await first.peer("A")
    on_mysql.record("a", "b")
    await ann.has("a", "b")
    assert ann.positions["room:A"] == on_mysql.since(2)
    await ann.cut()

    large = "é" * 40_000
    on_mysql.record("c", large, correlation_id="order 7")
    live = await first.hub.history("room:A", -1, (2, ""))
    redis_client.flushall()
    second = await on_mysql.serve()
    back = await second.peer(like=ann)
    reply = await back.subscribe()
    assert (reply["recovered"], reply["offset"], offsets(reply)) == (True, 2, [3, 4])
    assert [each["tags"] for each in reply["publications"]] == [each["tags"] for each in live["publications"]]
    assert back.data == ["c", large]
    assert second.how() == ["outbox"]


@pytest.mark.extended
async def test_render_gets_the_same_entry_from_the_outbox_as_from_the_stream(on_mysql, no_checks):
    seen = []
    first = await on_mysql.serve(render=lambda entry: seen.append((entry.id, entry.fields)))
    await first.peer("A")
    on_mysql.record({"a": 1}, correlation_id="c", causation_id="d", schema_version=3)
    await until(lambda: seen)
    second = await on_mysql.serve(render=lambda entry: seen.append((entry.id, entry.fields)))
    reply = await (await second.peer()).subscribe(**START)
    assert (reply["recovered"], reply["offset"], reply["publications"]) == (True, 1, [])
    # The outbox does not store on which server a row was when it was sent.
    del seen[0][1]["zzolorigin"]
    assert seen[1:] == seen[:1]


@pytest.mark.extended
async def test_a_long_way_back_comes_in_pages_and_survives_a_cut(backend):
    backend.record(*range(1, 701), send=False)
    server = await backend.serve(max_buffered=8000)
    ann = await server.peer()
    reply = await ann.subscribe(**START)
    assert (reply["recovered"], reply["offset"]) == (True, 0)
    assert 0 < len(reply["publications"]) < 30
    await ann.cut()
    back = await server.peer("A", like=ann)
    for number in range(701, 711):
        backend.record(number, send=number == 710)
        await asyncio.sleep(0)
    await back.has(*range(len(ann.data) + 1, 711))
    assert ann.data == list(range(1, len(ann.data) + 1))
    assert not back.pushes


@pytest.mark.extended
async def test_a_client_that_is_behind_gets_direct_events_and_may_refresh_its_token(backend, outbox, no_checks):
    server = await backend.serve(anonymous=True)
    ann, token = await server.open(), TOKENS.issue("", channel="room:A", anonymous=True)
    await ann.ask("connect")
    assert "epoch" in await ann.subscribe(token=token)
    outbox.open.clear()
    backend.record("dead", send=False)
    backend.change("status = 'DEAD_LETTER'")
    backend.record("a")
    await backend.relay.publish("room:A", "t", "direct")
    await ann.has("direct")
    assert "code" not in await ann.ask("sub_refresh", channel="room:A", token=TOKENS.issue("ann", channel="room:A"))
    outbox.open.set()
    await ann.has("direct", "dead", "a")


async def test_deleted_rows_give_false_and_never_a_gap(on_mysql):
    on_mysql.record(*range(1, 601), send=False)
    on_mysql.delete("sequence IN (1, 2, 500)")
    server = await on_mysql.serve()
    for offset, recovered in ((0, False), (1, False), (2, False), (499, False), (500, True), (601, False)):
        peer = await server.peer()
        reply = await peer.subscribe(**on_mysql.since(offset))
        assert (reply["recovered"], reply["offset"]) == (recovered, 500 if recovered else 600), offset
        await peer.has(*(range(501, 601) if recovered else ()))
    assert server.how() == ["deleted"] * 4 + ["outbox", "future"]

    on_mysql.delete()
    peer = await (await on_mysql.serve()).peer()
    assert (await peer.subscribe(**on_mysql.since(599), flag=2))["code"] == 112
    assert (await peer.subscribe(**on_mysql.since(600)))["recovered"]


@pytest.mark.extended
async def test_rows_that_are_deleted_while_a_client_catches_up_end_its_subscription(backend):
    backend.record(*range(1, 601), send=False)

    def render(entry):
        if entry.sequence == 300:
            backend.delete("sequence = 550")
        return entry.data

    ann = await (await backend.serve(render=render)).peer()
    assert (await ann.subscribe(**START))["recovered"]
    assert (await ann.push())["unsubscribe"]["code"] == 2500
    assert ann.data == list(range(1, 550))
    assert not (await ann.subscribe())["recovered"]


@pytest.mark.extended
async def test_sequences_of_the_application_may_have_holes(on_mysql):
    for sequence in (10, 20, 1 << 50):
        on_mysql.record(sequence, sequence=sequence)
    server = await on_mysql.serve()
    for offset, missed in ((15, [20, 1 << 50]), (0, [10, 20, 1 << 50])):
        reply = await (await server.peer()).subscribe(**on_mysql.since(offset))
        assert (reply["recovered"], offsets(reply)) == (True, missed)


@pytest.mark.extended
async def test_an_event_that_render_cannot_make_gives_false(backend):
    def render(entry):
        if entry.json() == "lost":
            raise NotRecoverableError
        return entry.data

    ann = await (await backend.serve(render=render)).peer("A")
    backend.record("a", "lost", "b")
    assert (await ann.push())["unsubscribe"]["code"] == 2500
    reply = await ann.subscribe()
    assert (ann.data, reply["recovered"], reply["offset"]) == (["a"], False, 3)


# Live


@pytest.mark.extended
@pytest.mark.regular
async def test_a_gap_is_filled_before_the_event_that_shows_it(backend, no_checks):
    ann = await (await backend.serve()).peer("A")
    backend.record("a")
    backend.record("dead", "discarded", send=False)
    backend.change("status = 'DEAD_LETTER'", "sequence = 2")
    backend.change("status = 'DISCARDED'", "sequence = 3")
    backend.record("b")
    await ann.has("a", "dead", "b")
    backend.change("status = 'PENDING', replays = 1", "sequence = 2")
    assert backend.relay.run_once() == 1
    backend.record("c")
    await ann.has("a", "dead", "b", "c")


@pytest.mark.extended
@pytest.mark.regular
async def test_a_loss_in_redis_is_invisible(backend, redis_client):
    ann = await (await backend.serve()).peer("A")
    backend.record("a")
    await ann.has("a")
    # The loop is blocked, so the hub never sees this entry. No later one shows the gap.
    backend.record("b")
    redis_client.flushall()
    await ann.has("a", "b")
    backend.record("c")
    await until(lambda: backend.relay.run_once() is not None and redis_client.xlen(key("A")) == 3)
    # A direct event would overtake one that comes from the outbox.
    await ann.has("a", "b", "c")
    await backend.relay.publish("room:A", "t", "direct")
    await ann.has("a", "b", "c", "direct")
    assert not ann.pushes


@pytest.mark.extended
async def test_clients_join_and_get_recorded_events_while_redis_is_down(backend, redis_server, monkeypatch):
    monkeypatch.setattr("zzol_relay.hub.rooms.rooms._SHARD_OPEN_TIMEOUT_SECONDS", 0.2)
    redis_server.kill()
    ann = await (await backend.serve(settings={"reconnect_delay_max": 0.1})).peer("A")
    backend.record("a", send=False)
    await ann.has("a")
    redis_server.start()
    publisher = backend.make_relay()
    async with asyncio.timeout(30):
        while "direct" not in ann.data:
            await publisher.publish("room:A", "t", "direct")
            await asyncio.sleep(0.05)


@pytest.mark.extended
@pytest.mark.regular
async def test_direct_events_are_live_only_and_do_not_move_the_position(backend, no_checks):
    server = await backend.serve()
    ann = await server.peer("A")
    backend.record("a")
    await backend.relay.publish(Event("room:A", "t", "numbered", sequence=2))
    entry_id = await backend.relay.publish("room:A", "t", "direct")
    await ann.has("a", "numbered", "direct")
    assert ann.positions["room:A"]["offset"] == 1
    assert await server.hub.position("room:A", entry_id) == (1, backend.epoch)
    backend.record("b")
    await ann.has("a", "numbered", "direct", "b")
    assert offsets(await (await server.peer()).subscribe(**START)) == [1, 2]


@pytest.mark.extended
async def test_a_client_that_comes_back_gets_no_older_direct_event_from_a_hub_that_is_behind(
    backend, redis_client, no_checks
):
    """It may have had that event from another hub."""
    server = await backend.serve()
    ann = await server.peer("A")
    (first,) = add(redis_client, "A", "first")
    await ann.has("first")
    await asyncio.sleep(0.05)
    bob = await server.peer()
    assert (await bob.subscribe(**START))["recovered"]
    # As if the hub read it only now.
    redis_client.xadd(key("A"), {"type": "t", "subject": "room:A", "data": '"older"'}, id=first.replace("-", "-1"))
    add(redis_client, "A", "new")
    await ann.has("first", "older", "new")
    await bob.has("new")


@pytest.mark.extended
async def test_entries_of_an_earlier_release_move_the_position(on_mysql, redis_client, no_checks):
    ann = await (await on_mysql.serve()).peer("A")
    with Session(on_mysql.engine) as session, session.begin():
        recorded = on_mysql.relay.record(session, "room:A", "t", "old")
    add(redis_client, "A", "old", "old", id=str(recorded.event_id), sequence=f"{1:020d}")
    add(redis_client, "A", "direct")
    await ann.has("old", "direct")
    assert ann.positions["room:A"]["offset"] == 1


@pytest.mark.extended
@pytest.mark.parametrize("held_by", ["pause", "block"])
async def test_events_that_an_operator_holds_back_wait(on_mysql, held_by):
    settings = {"on_dead_letter": "block"} if held_by == "block" else {}
    on_mysql.record("a", "b")
    first = await on_mysql.serve(settings=settings)
    ann = await first.peer("A")
    if held_by == "pause":
        on_mysql.pause()
    on_mysql.record("dead", send=False)
    on_mysql.change("status = 'DEAD_LETTER'", "sequence = 3")
    on_mysql.record("c", "d", send=False)
    await ann.has("dead")

    second = await on_mysql.serve(settings=settings)
    bob, eve = await second.peer(), await second.peer()
    assert offsets(await bob.subscribe(**on_mysql.since(1))) == [2, 3]
    # The backend's position includes what waits.
    reply = await eve.subscribe(**on_mysql.since(4))
    assert (reply["recovered"], reply["offset"]) == (True, 4)
    assert (await first.hub.history("room:A"))["offset"] == 3
    on_mysql.resume()
    on_mysql.relay.run_once()
    await ann.has("dead", "c", "d")
    await bob.has("b", "dead", "c", "d")
    await eve.has("d")


@pytest.mark.extended
async def test_rooms_follow_a_change_of_shards(backend, no_checks):
    server = await backend.serve()
    rooms = "ABCDEFGH"
    ann = await server.peer(*rooms)
    for shards in (5, 1):
        ann.data.clear()
        execute(backend.engine, f"UPDATE zzol_relay_stream SET shards = {shards} WHERE name = 'room'")
        for relay in (server.relay, backend.relay):
            relay._process.deployment.refresh()
        await until(lambda shards=shards: server.hub._rooms.shard_counts["room"] == shards)
        await until(lambda: all(room.shard.position for room in server.hub._rooms))
        for room in rooms:
            backend.record(room, room=room)
            await backend.relay.publish(f"room:{room}", "t", room.lower())
        await until(lambda: len(ann.data) == 2 * len(rooms))
        assert sorted(ann.data) == [*rooms, *rooms.lower()]
    assert not ann.pushes


# Epochs


async def test_a_new_epoch_and_each_switch_give_false(backend):
    # This process does not say whether the stream is durable.
    server = await backend.serve([Stream(name="room", shards=2)])
    backend.record("a")
    ann = await server.peer("A")
    assert ann.positions["room:A"] == backend.since(1)
    for epoch in ("'db-restored'", "NULL", "'db-again'"):
        execute(backend.engine, f"UPDATE zzol_relay_stream SET durable_epoch = {epoch} WHERE name = 'room'")
        assert (await ann.push())["unsubscribe"]["code"] == 2500
        reply = await ann.subscribe_retrying()
        assert not reply["recovered"]
        assert (reply["offset"] == 1 and reply["epoch"] == backend.epoch) == (epoch != "NULL")
    assert not (await (await server.peer()).subscribe(recover=True, offset=0, epoch="_"))["recovered"]


@pytest.mark.extended
async def test_a_client_may_know_a_new_epoch_before_the_hub(backend, no_checks):
    server = await backend.serve()
    backend.record("a")
    await server.peer("A")
    execute(backend.engine, "UPDATE zzol_relay_stream SET durable_epoch = 'db-new' WHERE name = 'room'")
    assert offsets(await (await server.peer()).subscribe(**backend.since(0))) == [1]


@pytest.mark.extended
@pytest.mark.regular
async def test_a_database_that_has_lost_commits_ends_the_subscriptions(backend):
    backend.record("a", "b")
    ann = await (await backend.serve()).peer("A")
    backend.delete("sequence = 2")
    execute(backend.engine, "UPDATE zzol_outbox_channel SET last_sequence = 1")
    assert (await ann.push())["unsubscribe"]["code"] == 2500
    reply = await ann.subscribe()
    assert (reply["recovered"], reply["offset"]) == (False, 1)


# Snapshots


@pytest.mark.extended
@pytest.mark.regular
async def test_a_snapshot_of_the_database_is_followed_by_the_later_events(backend):
    async def snapshot(member):
        taken = await server.relay.snapshot(member.channel, lambda session: "state")
        backend.record(f"after {taken.sequence}")
        return taken

    server = await backend.serve(snapshot=snapshot)
    ann = await server.peer()
    reply = await ann.subscribe()
    assert (reply["data"], reply["offset"], reply["epoch"]) == ("state", 0, backend.epoch)
    backend.record("waits", send=False)
    bob = await server.peer()
    assert (await bob.subscribe())["offset"] == 2
    await ann.has("after 0", "waits", "after 2")
    await bob.has("after 2")


@pytest.mark.extended
async def test_a_snapshot_of_the_stream_gets_the_sequence_of_its_entry(on_mysql):
    on_mysql.record(*range(1, 13))
    ids = column(on_mysql.engine, "SELECT stream_entry_id FROM zzol_outbox_event ORDER BY sequence")
    server = await on_mysql.serve(snapshot=lambda member: Snapshot("state", member.data))
    for entry_id, position in ((ids[1], 2), (ids[10], 11), ("1-0", 0), (None, 12)):
        peer = await server.peer()
        assert (await peer.subscribe(data=entry_id))["offset"] == position
        await peer.has(*range(position + 1, 13))


async def test_direct_events_during_a_snapshot_follow_it_in_order(backend, no_checks):
    async def snapshot(member):
        if member.user == "ann":
            return None
        taken = await server.relay.snapshot(member.channel, lambda session: "state")
        await backend.relay.publish("room:A", "t", "first")
        backend.record("second")
        await backend.relay.publish("room:A", "t", "third")
        await ann.has("first", "second", "third")
        return taken

    server = await backend.serve(snapshot=snapshot)
    ann = await server.peer("A")
    bob = await server.peer("A", user="bob")
    backend.record("live")
    await bob.has("first", "second", "third", "live")
    # They still can't be recovered.
    assert data_of(await server.hub.history("room:A", 9)) == ["second", "live"]


@pytest.mark.extended
async def test_a_snapshot_hides_the_numbered_direct_events_that_it_includes(backend, no_checks):
    async def snapshot(member):
        if member.user == "ann":
            return None
        await backend.relay.publish(Event("room:A", "t", "included", sequence=1))
        await backend.relay.publish(Event("room:A", "t", "later", sequence=3))
        await ann.has("included", "later")
        return Snapshot("state", sequence=2)

    backend.record("a", "b")
    server = await backend.serve(snapshot=snapshot)
    ann = await server.peer("A")
    bob = await server.peer("A", user="bob")
    await bob.has("later")


@pytest.mark.extended
@pytest.mark.parametrize(("ahead_ms", "expected"), [(2, ["new"]), (3_600_000, ["included", "new"])])
async def test_a_snapshot_that_is_ahead_of_the_hub_hides_direct_events_unless_its_id_is_implausible(
    backend, redis_client, no_checks, ahead_ms, expected
):
    (first,) = add(redis_client, "A", "first")
    ms = int(first.partition("-")[0])
    server = await backend.serve(snapshot=lambda member: Snapshot("state", f"{ms + ahead_ms}-0"))
    ann = await server.peer("A")
    for later_ms, data in ((2, '"included"'), (3, '"new"')):
        redis_client.xadd(key("A"), {"type": "t", "subject": "room:A", "data": data}, id=f"{ms + later_ms}-0")
    await ann.has(*expected)


@pytest.mark.extended
async def test_a_snapshot_after_a_failed_recovery_is_followed_by_direct_events_that_the_hub_reads_late(
    backend, redis_client, no_checks
):
    server = await backend.serve(snapshot=lambda member: Snapshot("state"))
    ann = await server.peer("A")
    (first,) = add(redis_client, "A", "first")
    await ann.has("first")
    await asyncio.sleep(0.05)
    bob = await server.peer()
    assert (await bob.subscribe(recover=True, offset=1, epoch="db-other"))["data"] == "state"
    redis_client.xadd(key("A"), {"type": "t", "subject": "room:A", "data": '"older"'}, id=first.replace("-", "-1"))
    await bob.has("older")


@pytest.mark.extended
@pytest.mark.parametrize("meanwhile", [(), ("meanwhile",)], ids=["quiet", "busy"])
async def test_a_snapshot_that_is_taken_while_the_hub_rereads_the_shard_is_followed_by_no_older_direct_event(
    backend, redis_client, outbox, no_checks, monkeypatch, meanwhile
):
    """After the database loses commits, clients need snapshots just when the shard gets a new epoch."""
    is_rewound, may_reread = asyncio.Event(), asyncio.Event()
    read = _Reader._read

    async def read_when_allowed(reader, connection):
        if any(shard.epoch == "next" for shard in reader.shards):
            is_rewound.set()
            await may_reread.wait()
        await read(reader, connection)

    monkeypatch.setattr(_Reader, "_read", read_when_allowed)
    server = await backend.serve(snapshot=lambda member: Snapshot("state"))
    ann = await server.peer("A")
    add(redis_client, "A", "old")
    await ann.has("old")
    bob = await server.peer()
    # Bob is ahead of the hub, so his join waits for the database before it asks for a snapshot.
    outbox.open.clear()
    joining = asyncio.create_task(bob.subscribe(**backend.since(1)))
    await until(lambda: outbox.at_once)
    add(redis_client, "A", *meanwhile)
    await ann.has("old", *meanwhile)
    redis_client.hset(ShardKeys(key("A")).shard, mapping={"epoch": "next", "cause": "next undone"})
    add(redis_client, "A", "new")
    await until(is_rewound.is_set)
    outbox.open.set()
    assert (await joining)["data"] == "state"
    may_reread.set()
    await bob.has("new")


@pytest.mark.extended
async def test_an_old_snapshot_searches_redis_only_if_needed_and_joins_if_that_fails(
    backend, redis_client, no_checks, monkeypatch
):
    searches = []

    async def unavailable(shard, room, after, until, *, partial):
        searches.append(after)
        raise BrokerUnavailableError("Redis is down")

    monkeypatch.setattr(HubShard, "history", unavailable)
    server = await backend.serve(snapshot=lambda member: Snapshot("state", member.data))
    ann = await server.peer("A")
    first, last = add(redis_client, "A", "first", "last")
    await ann.has("first", "last")
    await server.has_read(*add(redis_client, NEIGHBOUR, "other"))
    for entry_id in (last, first):
        assert (await (await server.peer()).subscribe(data=entry_id))["data"] == "state"
    assert searches == [first]


@pytest.mark.extended
async def test_too_many_direct_events_after_a_snapshot_do_not_prevent_the_join(backend, redis_client, no_checks):
    ids = add(redis_client, "A", *[f"{number:01000}" for number in range(200)])
    server = await backend.serve(snapshot=lambda member: Snapshot("state", ids[0]), max_buffered=131_072, max_data=2000)
    ann = await server.peer("A")
    add(redis_client, "A", "200")
    await until(lambda: "200" in ann.data)
    assert 1 < len(ann.data) < 200
    assert list(map(int, ann.data)) == list(range(201 - len(ann.data), 201))


@pytest.mark.extended
async def test_direct_events_in_many_rooms_do_not_prevent_a_connect(backend, redis_client, no_checks):
    rooms = "ABCDEFGH"
    firsts = {f"room:{room}": add(redis_client, room, *["x" * 1000] * 100)[0] for room in rooms}
    server = await backend.serve(
        snapshot=lambda member: Snapshot("state", firsts[member.channel]), max_buffered=131_072, max_data=2000
    )
    ann = await server.open()
    reply = await ann.ask("connect", token=TOKENS.issue("ann", channels=list(firsts)))
    assert sorted(reply["subs"]) == sorted(firsts)


@pytest.mark.extended
async def test_a_search_that_found_no_direct_events_is_not_repeated(backend, redis_client, no_checks, monkeypatch):
    searches = []
    search = HubShard.history
    monkeypatch.setattr(HubShard, "history", lambda *given, **more: searches.append(1) or search(*given, **more))
    first, _ = add(redis_client, NEIGHBOUR, "first", "other")
    server = await backend.serve(snapshot=lambda member: Snapshot("state", first))
    for user in ("ann", "bob"):
        await server.peer("A", user=user)
    assert searches == [1]


# History


@pytest.mark.parametrize("reverse", [False, True])
async def test_the_offset_of_a_history_excludes_events_that_arrive_while_it_waits(backend, no_checks, reverse):
    server = await backend.serve()
    ann = await server.peer("A")
    backend.record("a")
    await ann.has("a")

    async def wait_for_turn(channel, size):
        backend.record("b")
        await ann.has("a", "b")

    room = server.hub._rooms.get("room:A")
    reply = await room.history(10, None, reverse, wait_for_turn, protobuf=False, user="")
    assert (offsets(reply), reply["offset"]) == ([1], 1)


@pytest.mark.extended
async def test_history_pages_through_all_that_the_outbox_has(on_mysql):
    on_mysql.record(*range(1, 601), send=False)
    on_mysql.change("status = 'DISCARDED'", "sequence = 7")
    on_mysql.delete("sequence IN (1, 3, 4)")
    kept = [number for number in range(2, 601) if number not in (3, 4, 7)]
    server = await on_mysql.serve()
    assert offsets(await server.hub.history("room:A", -1)) == kept[:256]
    ann = await (await on_mysql.serve(rules={"room": Rules(history=1000)})).peer("A")
    for reverse in (False, True, False):
        got, since = [], {}
        while page := offsets(await ann.ask("history", channel="room:A", limit=256, reverse=reverse, **since)):
            assert len(page) <= 256
            got += page
            since = {"since": {"offset": page[-1], "epoch": on_mysql.epoch}}
        assert got == (kept[::-1] if reverse else kept)

    on_mysql.record(601, send=False)
    reply = await server.hub.history("room:A", 3, reverse=True)
    assert (data_of(reply), reply["offset"], reply["epoch"]) == ([601, 600, 599], 601, on_mysql.epoch)
    assert data_of(await server.hub.history("room:A", 3, (5, ""))) == [6, 8, 9]
    assert data_of(await server.hub.history("room:A", 3, (1, ""))) == [2]
    for since in ((2, ""), (5, "db-other"), (602, "")):
        with pytest.raises(RefusedError, match="unrecoverable"):
            await server.hub.history("room:A", 3, since)


@pytest.mark.extended
async def test_large_events_make_short_pages(backend):
    backend.record(*[str(number) * 30_000 for number in range(9)], send=False)
    server = await backend.serve(max_buffered=200_000)
    assert offsets(await server.hub.history("room:A", -1)) == [1, 2, 3]
    assert offsets(await server.hub.history("room:A", -1, reverse=True)) == [9, 8, 7]
    ann = await server.peer()
    await ann.subscribe(**START)
    await ann.has(*[str(number) * 30_000 for number in range(9)])


@pytest.mark.extended
async def test_a_busy_room_is_exact_for_clients_that_come_and_go(backend, redis_client):
    chance, count = random.Random(7), 0
    servers = [await backend.serve(replay_entries=5), await backend.serve(replay_bytes=10)]
    peers = [await servers[0].peer("A", user=str(number)) for number in range(4)]
    earlier = [[] for _ in peers]
    for _ in range(60):
        new = chance.randint(1, 12)
        backend.record(*range(count + 1, count + new + 1), send=chance.random() < 0.7)
        count += new
        if chance.random() < 0.1:
            redis_client.flushall()
        number = chance.randrange(8)
        if number < len(peers):
            await peers[number].cut()
            earlier[number] += peers[number].data
            peers[number] = await chance.choice(servers).peer("A", user=str(number), like=peers[number])
        await asyncio.sleep(0)
    for peer, had in zip(peers, earlier, strict=True):
        assert had == list(range(1, len(had) + 1))
        await peer.has(*range(len(had) + 1, count + 1))


# The database


@pytest.mark.extended
async def test_without_the_database_live_delivery_and_memory_go_on(backend, outbox):
    backend.record("a")
    server = await backend.serve()
    ann = await server.peer("A")
    outbox.down = True
    await until(lambda: not outbox.at_once)
    backend.record("b")
    await backend.relay.publish(Event("room:A", "t", "numbered", sequence=9))
    await backend.relay.publish("room:A", "t", "direct")
    await ann.has("b", "direct")

    bob, eve = await server.peer(), await server.peer()
    assert offsets(await bob.subscribe(**backend.since(1))) == [2]
    for reply in (await eve.subscribe(**START), await eve.subscribe("B")):
        assert (reply["code"], reply["temporary"]) == (100, True)
    with pytest.raises(BrokerUnavailableError, match="database"):
        await server.hub.history("room:A", -1)
    late = await (await backend.serve()).peer()
    assert (await late.subscribe())["temporary"]
    assert "epoch" in await late.ask("subscribe", channel="chat:A")

    outbox.down = False
    await ann.has("b", "direct", "numbered")
    assert offsets(await eve.subscribe(**START)) == [1, 2]


@pytest.mark.extended
async def test_a_gap_is_filled_when_the_database_is_back(on_mysql, make_relay, serve, exits):
    url = on_mysql.engine.url
    proxy = exits.enter_context(TcpProxy("127.0.0.1", url.port))
    through_proxy = url.set(port=proxy.port).render_as_string(hide_password=False)
    server = await serve(relay=exits.push_async_exit(make_relay(through_proxy, STREAMS, start=False)))
    ann = await server.peer("A")
    proxy.refuse()
    proxy.cut()
    on_mysql.record("a")
    on_mysql.record("dead", send=False)
    on_mysql.change("status = 'DEAD_LETTER'", "sequence = 2")
    on_mysql.record("b")
    await ann.has("a")
    assert (await ann.subscribe("B"))["temporary"]
    proxy.heal()
    await ann.has("a", "dead", "b")
    assert not ann.pushes


@pytest.mark.extended
async def test_a_crowd_recovers_with_few_queries_on_two_connections(on_mysql, outbox, no_checks):
    rooms, chance = [f"r{number}" for number in range(60)], random.Random(1)
    with Session(on_mysql.engine) as session, session.begin():
        on_mysql.relay.record_all(session, [Event(f"room:{room}", "t", n) for room in rooms for n in range(1, 6)])
    server = await on_mysql.serve(subscriptions=len(rooms))
    peers = [await server.peer(user=str(number)) for number in range(5)]
    statements, epoch = [], on_mysql.epoch
    event.listen(
        server.relay._process.database.engine, "before_cursor_execute", lambda *call: statements.append(call[2])
    )

    # A database that is slower than the clients, whatever the speed of this machine.
    outbox.open.clear()
    wanted = [(peer, room, chance.randrange(5)) for room in rooms for peer in peers]
    replies = asyncio.gather(*[p.subscribe(room, recover=True, offset=n, epoch=epoch) for p, room, n in wanted])
    await until(lambda: sum(room.ref_count for room in server.hub._rooms) == len(wanted))
    outbox.open.set()
    assert [offsets(reply) for reply in await replies] == [list(range(n + 1, 6)) for _, _, n in wanted]
    assert len([each for each in statements if "zzol_outbox" in each]) <= 8
    assert outbox.most_at_once <= 2


@pytest.mark.extended
@pytest.mark.parametrize(("deleted", "recovered"), [("0", True), ("sequence < 99", False), ("sequence = 500", False)])
async def test_a_crowd_in_one_channel_shares_its_pages(backend, outbox, no_checks, deleted, recovered):
    backend.record(*range(1, 601), send=False)
    backend.delete(deleted)
    server = await backend.serve()
    peers = [await server.peer(user=str(number)) for number in range(20)]
    outbox.open.clear()
    outbox.reads = 0
    replies = asyncio.gather(*[peer.subscribe(recover=True, offset=20 - n) for n, peer in enumerate(peers)])
    await until(lambda: sum(room.ref_count for room in server.hub._rooms) == 20)
    outbox.open.set()
    assert {reply["recovered"] for reply in await replies} == {recovered}
    for number, peer in enumerate(peers if recovered else ()):
        await peer.has(*range(21 - number, 601))
    assert outbox.reads <= 12


@pytest.mark.extended
async def test_the_rules_of_a_stream_and_short_names(backend):
    rules = {"room": Rules(history=2, show_sender=True, binary=True, ephemeral=True)}
    server = await backend.serve(rules=rules, default_stream="room", publish=Forward())
    backend.record(1, 2, 3, 4)
    ann = await server.peer()
    assert not (await ann.subscribe(**backend.since(1)))["recovered"]
    for asked, expected in (({}, [3, 4]), ({"reverse": True}, [4, 3]), ({"since": {"offset": 3}}, [4])):
        found = await ann.ask("history", channel="room:A", limit=-1, **asked)
        assert [each["data"] for each in found["publications"]] == expected
    assert (await ann.ask("history", channel="room:A", limit=-1, since={"offset": 1}))["code"] == 112
    async with Wire.open(server.url, TOKENS.issue("bob", allow=["room"]), True) as wire:
        start = (await wire.ask("subscribe", channel="A", **backend.since(2))).subscribe
        assert [each.data for each in start.publications] == [b"3", b"4"]
        await wire.ask("publish", b"\xff", channel="A")
        await until(lambda: wire.live["A"])
        backend.record(5)
        # This one comes from the outbox.
        backend.record(6, send=False)
        await until(lambda: len(wire.live["A"]) == 3)
    found = [(each.data, each.offset, each.info.user) for each in wire.live["A"]]
    assert found == [(b"\xff", 0, "bob"), (b"5", 5, ""), (b"6", 6, "")]
