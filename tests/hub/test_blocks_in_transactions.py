"""``relay.block`` and ``relay.unblock`` belong to the caller's transaction."""

import uuid
from datetime import UTC, datetime, timedelta, timezone

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.directives import player
from tests.support.outbox import column, execute
from tests.support.waiting import until
from zzol_relay import ConfigurationError, RecordingError, UnknownStreamError
from zzol_relay.app.internals import process_of
from zzol_relay.hub import RefusedError
from zzol_relay.hub.blocks import change, enforced

BLOCKED = "SELECT user_id FROM zzol_relay_block WHERE ends_at IS NOT NULL ORDER BY user_id"


@pytest.mark.parametrize("begin", ["session", "connection"])
async def test_a_commit_reaches_the_hub_without_waiting_for_its_next_read(
    engine, relay_tables, make_relay, serve, monkeypatch, begin
):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 600)
    served = await serve(relay=make_relay(engine, start=False))
    relay = make_relay(engine, worker=False)
    eve = await player(served, "eve", channels=["room:A"])
    with Session(engine) as session, session.begin() if begin == "session" else relay.begin(engine) as transaction:
        target = session if begin == "session" else transaction
        relay.block(target, "eve")
        relay.record(target, "room:A", "t", "you are out")
    assert (await eve.closed(), eve.data) == (3503, ["you are out"])
    with relay.begin(engine) as connection:
        relay.unblock(connection, "eve")
    await until(lambda: not served.hub._blocks.get("eve", ""))
    await served.relay.__aexit__()


def test_a_rollback_undoes_a_block_and_a_refusal_leaves_the_session_usable(engine, relay_tables, producer, monkeypatch):
    monkeypatch.setattr(change, "MAX_BLOCKS", 2)
    with Session(engine) as session:
        producer.block(session, "undone")
        session.rollback()
        producer.block(session, 42, "room:A", until=datetime.now(UTC) + timedelta(hours=1))
        for error, arguments, options in [
            (ValueError, [""], {}),
            (ValueError, [True], {}),
            (ValueError, ["eve", "A"], {}),
            (ValueError, ["eve"], {"until": 600}),
            (ConfigurationError, ["eve"], {"until": datetime(2200, 1, 1)}),
            (UnknownStreamError, ["eve", "rom:A"], {}),
        ]:
            with pytest.raises(error):
                producer.block(session, *arguments, **options)
        producer.block(session, uuid.UUID(int=0))
        with pytest.raises(RefusedError, match="blocks already"):
            producer.block(session, "one too many")
        session.commit()
    assert column(engine, BLOCKED) == [str(uuid.UUID(int=0)).encode(), b"42"]
    with engine.begin() as connection, pytest.raises(RecordingError):
        producer.block(connection, "eve")


@ON_ONE_DATABASE
def test_to_shorten_a_block_lift_it_in_the_same_transaction(engine, relay_tables, producer):
    soon = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    with producer.begin(engine) as connection:
        producer.block(connection, "kept")
        producer.block(connection, "shortened")
    with producer.begin(engine) as connection:
        producer.block(connection, "kept", until=soon)
        producer.unblock(connection, "shortened")
        producer.block(connection, "shortened", until=soon)
    blocks = process_of(producer).tools.blocks.page()[1]
    assert {each.user: each.until for each in blocks} == {"kept": None, "shortened": soon}


def test_an_end_in_the_year_9999_means_never():
    east, west = timezone(timedelta(hours=14)), timezone(timedelta(hours=-12))
    ends = [datetime(9999, 12, 31, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=east), datetime.max.replace(tzinfo=west)]
    assert {change.checked_end(each) for each in [*ends, 253_402_300_799]} == {change.FOREVER}
    assert change.checked_end(datetime(3000, 1, 1, tzinfo=UTC)) == 32_503_680_000_000
    with pytest.raises(ValueError, match="not milliseconds"):
        change.checked_end(change.now_ms() + 600_000)


@ON_ONE_DATABASE
def test_a_wave_of_bans_does_not_count_the_table_for_each_user(engine, relay_tables, producer, monkeypatch):
    def note(connection, cursor, statement, *_):
        if "count(*)" in statement and "relay_block" in statement:
            counts.append(statement)

    counts = []
    monkeypatch.setattr("zzol_relay.hub.sql.blocks._RECOUNT_SECONDS", 600)
    event.listen(Engine, "before_cursor_execute", note)
    try:
        with producer.begin(engine) as connection:
            for user in range(50):
                producer.block(connection, user)
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    assert (len(counts), len(column(engine, BLOCKED))) == (1, 50)


@ON_ONE_DATABASE
def test_a_block_does_not_start_the_snapshot_of_its_transaction(engine, relay_tables, producer):
    execute(engine, "CREATE TABLE account (id INT PRIMARY KEY)")
    with producer.begin(engine) as connection:
        producer.block(connection, "eve")
        execute(engine, "INSERT INTO account VALUES (1)")
        assert connection.scalar(text("SELECT COUNT(*) FROM account")) == 1


@ON_ONE_DATABASE
async def test_with_an_async_session(engine, relay_tables, make_relay):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, start=False)
    async with async_sessionmaker(async_engine).begin() as session:
        await relay.ablock(session, "o'neil\\", "room:방")
        await relay.ablock(session, "joe")
        await relay.aunblock(session, "joe")
    await async_engine.dispose()
    assert column(engine, BLOCKED) == [b"o'neil\\"]


@ON_ONE_DATABASE
async def test_a_block_reaches_the_hubs_of_other_databases(engine, relay_tables, sqlite_engine, make_relay, serve):
    served = await serve(relay=make_relay(sqlite_engine, start=False))
    relay = make_relay(engine, start=False)
    eve = await player(served, "eve")
    with relay.begin(engine) as connection:
        relay.block(connection, "eve")
    assert await eve.closed() == 3503
    await served.relay.__aexit__()


async def test_a_hub_enforces_a_block_that_commits_after_a_later_one(
    engine, relay_tables, make_relay, serve, monkeypatch
):
    monkeypatch.setattr(enforced, "READ_INTERVAL_SECONDS", 0.05)
    served = await serve(relay=make_relay(engine, start=False))
    # In polling mode, and without a worker, no copy reaches Redis.
    relay = make_relay(engine, mode="polling", start=False)
    early, late = await player(served, "early"), await player(served, "late")
    with relay.begin(engine) as slow:
        relay.block(slow, "early")
        with relay.begin(engine) as fast:
            relay.block(fast, "late")
        assert await late.closed() == 3503
        await until(lambda: served.hub._blocks._revision)
        assert early.websocket.close_code is None
    assert await early.closed() == 3503
    await served.relay.__aexit__()
