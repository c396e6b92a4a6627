"""A snapshot and the events after it contain each change once."""

import asyncio
import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.databases import ON_ONE_DATABASE, create_user
from tests.support.hub import add, key, serving
from tests.support.outbox import execute
from tests.support.waiting import until, wait_until
from zzol_relay import RetryLater, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.hub import Snapshot


@pytest.fixture
def _scores(engine, relay_tables):
    execute(engine, "CREATE TABLE score (points INT PRIMARY KEY, entry VARCHAR(42))")


def score(relay, engine, points):
    with relay.begin(engine) as connection:
        connection.execute(text("INSERT INTO score (points) VALUES (:points)"), {"points": points})
        relay.record(connection, "room:A", "scored", points)


def read_scores(session):
    return session.scalars(text("SELECT points FROM score ORDER BY points")).all()


async def test_what_comes_while_the_snapshot_is_made_follows_it(serve, redis_client):
    async def snapshot(member):
        if member.user == "ann":
            return None
        add(redis_client, "A", 1)
        await ann.has(1)
        return Snapshot({"before": 1})

    server = await serve(snapshot=snapshot)
    ann, bob = await server.peer("A"), await server.peer(user="bob")
    assert (await bob.subscribe())["data"] == {"before": 1}
    await bob.has(1)
    await bob.leave()
    assert "data" not in await bob.subscribe(), "a client that recovers needs none"


async def test_a_snapshot_may_name_its_entry(serve, redis_client):
    ids = add(redis_client, "A", *range(100))
    server = await serve(snapshot=lambda member: Snapshot("state", member.data), max_buffered=4000, replay_entries=1)

    async def after(entry_id):
        peer = await server.peer()
        result = await peer.subscribe(data=entry_id)
        await peer.leave()
        return "try again" if result.get("temporary") else peer.data

    assert await after(ids[97]) == [98, 99]
    assert await after(ids[0]) == "try again", "nothing may be left out"
    assert await after("3000000000000-0") == [], "Redis has lost it"
    redis_client.xtrim(key("A"), maxlen=2, approximate=False)
    assert await after(ids[0]) == [98, 99]


@pytest.mark.extended
@pytest.mark.usefixtures("_scores")
@pytest.mark.parametrize("kind", ["engine", "async engine", "url"])
async def test_tables_and_sequence_are_read_at_one_moment(kind, engine, database_url, producer, make_relay):
    def read(session):
        score(producer, engine, 2)
        return read_scores(session)

    score(producer, engine, 1)
    asynchronous = create_async_engine(engine.url.set(drivername="mysql+asyncmy"), isolation_level="READ COMMITTED")
    relay = make_relay({"engine": engine, "async engine": asynchronous, "url": database_url}[kind], start=False)
    assert await relay.snapshot("room:A", read) == Snapshot([1], sequence=1)
    await asynchronous.dispose()


@ON_ONE_DATABASE
@pytest.mark.usefixtures("_scores")
async def test_an_async_read_sees_the_same_moment_as_the_sequence(engine, producer, make_relay):
    async def read(session, points=2):
        await asyncio.to_thread(score, producer, engine, points)
        connection = await session.connection()
        return (await connection.scalars(text("SELECT points FROM score ORDER BY points"))).all()

    async def fail(session):
        await session.execute(text("SELECT 1"))
        raise LookupError

    score(producer, engine, 1)
    url = engine.url.set(drivername="mysql+asyncmy")
    asynchronous = create_async_engine(url, isolation_level="READ COMMITTED")
    relay = make_relay(asynchronous, start=False)
    assert await relay.snapshot("room:A", read) == Snapshot([1], sequence=1)
    assert await relay.snapshot("room:A", lambda session: read(session, 3)) == Snapshot([1, 2], sequence=2)
    with pytest.raises(LookupError):
        await relay.snapshot("room:A", fail)
    assert asynchronous.pool.checkedout() == 0
    await asynchronous.dispose()


@pytest.mark.usefixtures("_scores")
@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.parametrize("setting", ["autocommit = 0", "autocommit = 1", "completion_type = 'CHAIN'"])
async def test_the_connection_gets_its_own_level_back(level, setting, engine, producer, make_relay, request):
    def read(session):
        score(producer, engine, 1)
        return read_scores(session)

    own = create_engine(engine.url, pool_size=1, max_overflow=0)
    request.addfinalizer(own.dispose)
    with own.connect() as connection:
        connection.exec_driver_sql(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
        connection.exec_driver_sql(f"SET {setting}")

    assert await make_relay(own, start=False).snapshot("room:A", read) == Snapshot([], sequence=0)

    with own.connect() as connection:
        assert connection.get_isolation_level() == level
        assert connection.connection.get_autocommit() == (setting == "autocommit = 1")


@pytest.mark.extended
@pytest.mark.regular
async def test_an_event_that_is_in_the_snapshot_but_not_yet_in_the_stream_does_not_come_again(
    serve, sqlite_engine, make_relay
):
    """Neither live, nor after the client has moved to another server."""
    execute(sqlite_engine, "CREATE TABLE score (points INT)")
    late = make_relay(sqlite_engine, [Stream(name="room", shards=2)], mode="polling", start=False)
    first, second = await serve(snapshot=lambda member: late.snapshot(member.channel, read_scores)), await serve()
    early, peer = await first.peer("A"), await first.peer()
    score(late, sqlite_engine, 1)
    assert (await peer.subscribe())["data"] == [1]
    moved, away = await second.peer("A", like=peer), await second.peer(like=peer)
    score(late, sqlite_engine, 2)
    late.run_once()
    await asyncio.gather(early.has(1, 2), peer.has(2), moved.has(2))
    await away.subscribe()
    await away.has(2)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("_scores")
@pytest.mark.parametrize("direct", [False, True], ids=["recorded", "direct"])
async def test_the_snapshot_of_a_consumer(direct, engine, make_relay, redis_client):
    relay = make_relay(engine, [Stream(name="room", groups=True)], start=False)
    go_on = threading.Event()

    @relay.consumer("scores", stream="room", types=["scored"])
    def keep(session, event):
        assert event.data == 1 or go_on.wait(30)
        session.execute(text("INSERT INTO score VALUES (:data, :id)"), {"data": event.data, "id": event.entry_id})

    def read(session):
        last = session.scalar(text("SELECT entry FROM score ORDER BY points DESC"))
        return Snapshot(read_scores(session), last) if direct else read_scores(session)

    def send(points):
        with relay.begin(engine) as connection:
            event = ("room:A", "scored", points)
            relay.publish_sync(*event) if direct else relay.record(connection, *event)

    def has_handled(count):
        return [(each["entries-read"], each["pending"]) for each in redis_client.xinfo_groups(key("A"))] == [(count, 0)]

    def snapshot(member):
        return relay.snapshot(member.channel, read, consumer="scores")

    async with relay, serving(relay, snapshot=snapshot, history_entries=10) as server:
        await asyncio.to_thread(send, 1)
        # The room is quiet for longer than the hub reads back.
        await asyncio.gather(*(relay.publish("room:B", "other") for _ in range(30)))
        await until(lambda: has_handled(31))
        await asyncio.to_thread(send, 2)
        peer = await server.peer()
        assert (await peer.subscribe())["data"] == [1]
        go_on.set()
        await asyncio.to_thread(send, 3)
        await peer.has(2, 3)


@pytest.fixture
def scorer(engine, relay_tables, make_relay, redis_client, monkeypatch):
    """A relay whose consumer defers ignored events for ever, and never finishes the others."""
    monkeypatch.setattr("zzol_relay.consumers.scheduling.deferred_lanes.DEFER_SECONDS", 3600)
    monkeypatch.setattr("zzol_relay.hub.redis.consumer_progress._OVERDUE_MS", 3_600_000)

    def declare(**options):
        relay = make_relay(engine, [Stream(name="room", groups=True)], start=False)

        @relay.consumer("scores", stream="room", **options)
        def keep(session, event):
            raise RetryLater("closed", after=3600)

        return relay

    def send(channel, type_, data, *, direct=False):
        with relay.begin(engine) as connection:
            relay.publish_sync(channel, type_, data) if direct else relay.record(connection, channel, type_, data)
        sent.append(data)
        wait_until(lambda: [each["entries-read"] for each in redis_client.xinfo_groups(key("A"))] == [len(sent)])

    async def position():
        return (await relay.snapshot("room:A", lambda session: [], consumer="scores")).sequence

    sent = []
    with declare(types=["scored"]) as relay:
        process_of(relay).beat()
        yield SimpleNamespace(send=send, declare=declare, position=position)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("direct", [False, True], ids=["recorded", "direct"])
@pytest.mark.parametrize("size", [1, 64_000])
async def test_a_newcomer_gets_no_event_that_the_consumer_ignores(direct, size, scorer, engine, make_relay):
    relay = make_relay(engine, [Stream(name="room", groups=True)], start=False)

    def snapshot(member):
        return relay.snapshot(member.channel, lambda session: Snapshot([]) if direct else [], consumer="scores")

    scorer.send("room:B", "chat", "elsewhere", direct=direct)
    for _ in range(10):
        scorer.send("room:A", "chat", "x" * size, direct=direct)
    async with relay, serving(relay, snapshot=snapshot) as server:
        ann = await server.peer()
        assert (await ann.subscribe()).get("data") == []
        assert ann.data == []
        scorer.send("room:A", "scored", 1, direct=direct)
        scorer.send("room:A", "chat", 2, direct=direct)
        bob = await server.peer("A", user="bob")
        await asyncio.gather(ann.has(1, 2), bob.has(1, 2))


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("options", "sequence"),
    [({"types": ["won"]}, 1), ({"types": ["won", "chat"]}, 0), ({}, 0), ({"types": ["won"], "unknown": "leave"}, 0)],
)
async def test_an_event_is_skipped_only_if_every_process_ignores_it(options, sequence, scorer, monkeypatch):
    monkeypatch.setattr("zzol_relay.base.deployment.sql.announcements.REUSE_SECONDS", 0)
    scorer.send("room:A", "chat", 1)
    assert await scorer.position() == 1
    scorer.declare(**options).start()
    assert await scorer.position() == sequence


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_snapshots_share_their_queries_but_not_for_a_new_event(scorer, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.base.deployment.sql.announcements.REUSE_SECONDS", 3600)
    queries = []

    @event.listens_for(engine, "after_cursor_execute")
    def count(connection, cursor, statement, *rest):
        if "relay_duty" in statement:
            queries.append(statement)

    scorer.send("room:A", "chat", 1)
    assert [await scorer.position() for _ in range(10)] == [1] * 10
    assert len(queries) == 1
    process_of(scorer.declare(types=["scored", "chat"])).start(may_wait=True)
    scorer.send("room:A", "chat", 2)
    assert await scorer.position() < 2


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_an_event_that_its_reader_has_abandoned_is_not_skipped(scorer, redis_client, monkeypatch):
    """A killed process leaves such events behind, and its successor may handle more types."""
    monkeypatch.setattr("zzol_relay.hub.redis.consumer_progress._OVERDUE_MS", 20_000)
    scorer.send("room:A", "chat", 1)
    assert await scorer.position() == 1
    (entry,) = redis_client.xpending_range(key("A"), "scores", "-", "+", 1)
    redis_client.xclaim(key("A"), "scores", entry["consumer"], 0, [entry["message_id"]], idle=21_000, justid=True)
    assert await scorer.position() == 0


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(("silent_minutes", "sequence"), [(0, 0), (10, 1)])
async def test_a_process_of_release_2_1_may_handle_every_type(silent_minutes, sequence, scorer, engine, relay_tables):
    with engine.begin() as connection:
        row = connection.execute(relay_tables.instance.select()).one()._asdict()
        row["beat_at"] -= timedelta(minutes=silent_minutes)
        connection.execute(relay_tables.instance.insert(), row | {"instance_id": bytes(16), "version": "2.1.0"})
    scorer.send("room:A", "chat", 1)
    assert await scorer.position() == sequence


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_an_ignored_event_after_a_missing_one_is_not_skipped(scorer, engine, redis_client):
    for number in (1, 2, 3):
        scorer.send("room:A", "chat", number)
    _, (second, _), _ = redis_client.xrange(key("A"))
    redis_client.xack(key("A"), "scores", second)
    assert (await scorer.declare().snapshot("room:A", lambda session: [], consumer="scores")).sequence == 1


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_the_application_may_switch_to_another_schema(scorer):
    def read(session):
        session.connection().execution_options(schema_translate_map={None: "tenant"})

    scorer.send("room:A", "chat", 1)
    assert (await scorer.declare().snapshot("room:A", read, consumer="scores")).sequence == 1


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_user_who_cannot_read_the_announcements_skips_nothing(scorer, engine, relay_tables, make_relay):
    url = create_user(engine, "INSERT")
    for table in (relay_tables.channel, relay_tables.checkpoint):
        execute(engine, f"GRANT SELECT ON {table.name} TO '{url.username}'@'127.0.0.1'")
    scorer.send("room:A", "chat", 1)
    limited = create_engine(url, poolclass=NullPool)
    relay = make_relay(limited, [Stream(name="room", groups=True)], start=False)
    assert (await relay.snapshot("room:A", lambda session: [], consumer="scores")).sequence == 0


@pytest.mark.parametrize(("source", "expected"), [("relay", ["live", "missed", "later"]), ("application", [])])
async def test_only_the_applications_own_number_hides_direct_events(
    source, expected, serve, sqlite_engine, make_relay, redis_client
):
    async def snapshot(member):
        taken = await relay.snapshot(member.channel, lambda session: "state")
        return taken if source == "relay" else Snapshot("state", sequence=taken.sequence)

    def publish(data, sequence):
        add(redis_client, "A", "in the snapshot", sequence=sequence, prevsequence=sequence - 1)
        add(redis_client, "A", data, sequence=sequence)

    relay = make_relay(sqlite_engine, start=False)
    execute(sqlite_engine, "INSERT INTO zzol_outbox_channel (channel, last_sequence) VALUES ('room:A', 5)")
    peer = await (await serve(snapshot=snapshot)).peer()
    epoch = (await peer.subscribe())["epoch"]
    assert int(epoch.partition("~")[2]) == 5, "earlier releases must be able to read it"
    publish("live", 1)
    await peer.has(*expected[:1])
    await peer.leave()
    publish("missed", 2)
    assert (await peer.subscribe())["recovered"]
    publish("later", 3)
    add(redis_client, "A", "end")
    await peer.has(*expected, "end")
