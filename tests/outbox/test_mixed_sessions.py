"""A ``Session`` that blocks an event loop must not wait for the channel of an ``AsyncSession`` on that loop."""

import asyncio

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.outbox.sync_commits import WAYS, commit, types
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE, TABLES
from tests.support.outbox import column, execute
from zzol_relay import RecordingError
from zzol_relay.embedded import DatabaseServer
from zzol_relay.outbox.sql.sequences import Sequences

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
async def async_engine(engine):
    made = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    yield made
    await made.dispose()


@ON_MARIADB_11_TOO
@pytest.mark.parametrize("way", WAYS)
async def test_a_blocking_session_fails_at_once_and_the_async_session_commits(way, producer, engine, async_engine):
    # The channel is new in the first round.
    for _ in range(2):
        async with AsyncSession(async_engine) as holder, holder.begin():
            await producer.arecord_now(holder, "room:A", "async")
            with pytest.raises(RecordingError, match=r"AsyncSession on this event loop.*asyncio\.to_thread"):
                commit(producer, engine, way=way)
    assert types(engine) == ["async", "async"]
    assert column(engine, "SELECT id FROM zzol_outbox_scheduled") == []


@ON_ONE_DATABASE
async def test_commits_of_both_kinds_race_for_one_channel(producer, engine, async_engine):
    """The channel of ``record()`` is locked only inside the commit, between two of its awaits."""

    async def commit_async():
        async with AsyncSession(async_engine) as session, session.begin():
            await producer.arecord(session, "room:A", "async")

    other = asyncio.create_task(commit_async())
    locked = asyncio.Event()

    @event.listens_for(async_engine.sync_engine, "before_cursor_execute")
    def notice(connection, cursor, statement, *rest):
        if "zzol_outbox_event" in statement:
            locked.set()

    await locked.wait()
    with pytest.raises(RecordingError, match="AsyncSession on this event loop"):
        commit(producer, engine)
    await other
    commit(producer, engine)
    assert types(engine) == ["async", "sync"]


@ON_ONE_DATABASE
async def test_what_need_not_wait_for_the_loop_is_not_refused(producer, engine, async_engine):
    async with AsyncSession(async_engine) as holder:
        await producer.arecord_now(holder, "room:A", "async")
        commit(producer, engine, "room:other")
        on_a_thread = asyncio.create_task(asyncio.to_thread(commit, producer, engine))
        await holder.commit()
        await on_a_thread

        # The server has ended this transaction, and the session does not know that.
        await producer.arecord_now(holder, "room:A", "killed")
        execute(engine, f"KILL {await holder.scalar(text('SELECT CONNECTION_ID()'))}")
        commit(producer, engine)
        await holder.invalidate()
    assert types(engine) == ["async", "sync", "sync", "sync"]


@ON_ONE_DATABASE
async def test_the_first_mixed_use_warns(producer, engine, async_engine, caplog):
    def warnings():
        return [each for each in caplog.messages if "Session and an AsyncSession" in each]

    async with AsyncSession(async_engine) as session, session.begin():
        await producer.arecord(session, "room:A", "async")
    await asyncio.to_thread(commit, producer, engine)
    assert warnings() == []
    commit(producer, engine)
    commit(producer, engine)
    assert len(warnings()) == 1


@ON_ONE_DATABASE
async def test_a_session_of_another_task_on_the_loop_counts_too(producer, engine):
    with Session(engine) as holder, holder.begin():
        producer.record_now(holder, "room:A", "first")
        producer.record_now(holder, "room:A", "second")
        with pytest.raises(RecordingError, match="another Session on this event loop"):
            commit(producer, engine)
    assert types(engine) == ["first", "second"]


@ON_ONE_DATABASE
async def test_an_outer_transaction_holds_the_channel_after_the_commit_of_its_session(producer, engine, async_engine):
    async with async_engine.begin() as outer:
        async with AsyncSession(outer) as session:
            await producer.arecord(session, "room:A", "async")
            await session.commit()
        with pytest.raises(RecordingError, match="AsyncSession on this event loop"):
            commit(producer, engine)
    commit(producer, engine)
    assert types(engine) == ["async", "sync"]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.slow
async def test_a_server_that_rolls_back_at_a_lock_timeout_keeps_the_waiters_data(make_engine, make_relay, monkeypatch):
    try_lock = Sequences.try_lock

    def commit_after_first_attempt(*arguments):
        is_locked = try_lock(*arguments)
        holder.commit()
        return is_locked

    with DatabaseServer(kind="mariadb", options=["innodb-rollback-on-timeout"]) as server:
        own = make_engine(server.url)
        TABLES.metadata.create_all(own)
        execute(own, "CREATE TABLE move (id INT PRIMARY KEY)")
        relay = make_relay(own, worker=False, mode="polling", start=False)
        with Session(own) as holder, Session(own) as waiter, waiter.begin():
            relay.record_now(holder, "room:A", "first")
            with pytest.raises(RecordingError, match="another Session"):
                commit(relay, own)
            monkeypatch.setattr(Sequences, "try_lock", commit_after_first_attempt)
            waiter.execute(text("INSERT INTO move VALUES (1)"))
            relay.record_now(waiter, "room:A", "second")
        assert types(own) == ["first", "second"]
        assert column(own, "SELECT id FROM move") == [1]
        relay.stop()
        own.dispose()
