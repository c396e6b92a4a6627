"""Canceling by ID finds every waiting event, and locks nothing but that event's row."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import STREAMS, column, execute
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import sql_api

pytestmark = ON_MARIADB_11_TOO

LATER = timedelta(hours=1)
WAITING = "SELECT channel FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL ORDER BY channel"


@pytest.fixture
def relay(engine, relay_tables, make_relay):
    return make_relay(engine, STREAMS, start=False)


def lock_waits(engine):
    """How many statements have begun to wait for a row lock since the server started."""
    with engine.connect() as connection:
        return int(connection.execute(text("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_waits'")).one()[1])


def schedule(relay, engine, channel="room:A"):
    with relay.begin(engine) as connection:
        return relay.record(connection, channel, "t", at=LATER).event_id


def cancel(relay, engine, event_id):
    with relay.begin(engine) as connection:
        return relay.cancel(connection, event_id)


@ON_MYSQLDB_TOO
def test_canceling_a_missing_event_blocks_no_other_transaction(relay, engine):
    with Session(engine) as ours, Session(engine) as other:
        assert not relay.cancel(ours, uuid.uuid4())
        other.execute(text("SET SESSION innodb_lock_wait_timeout = 1"))
        relay.record(other, "room:B", "t", at=LATER)
        other.commit()
    assert column(engine, WAITING) == ["room:B"]


def test_ending_a_round_early_does_not_deadlock_with_extending_it(relay, engine):
    end = schedule(relay, engine)
    with Session(engine) as early, Session(engine) as extend, ThreadPoolExecutor(1) as pool:
        assert relay.cancel(early, end)
        relay.record(extend, "room:A", "t", at=LATER)
        before = lock_waits(engine)
        second = pool.submit(relay.cancel, extend, end)
        wait_until(lambda: lock_waits(engine) > before)
        relay.record(early, "room:A", "ended")
        early.commit()
        assert second.result() is False
        extend.commit()
    assert column(engine, WAITING) == ["room:A"]


def test_a_cancellation_that_is_rolled_back_does_not_hide_the_event(relay, engine):
    timer = schedule(relay, engine)
    with ThreadPoolExecutor(1) as pool, Session(engine) as first:
        assert relay.cancel(first, timer)
        before = lock_waits(engine)
        second = pool.submit(cancel, relay, engine, timer)
        wait_until(lambda: second.done() or lock_waits(engine) > before)
        first.rollback()
        assert second.result() is True


@ON_MYSQLDB_TOO
def test_canceling_neither_starts_nor_uses_the_snapshot(relay, engine):
    first = schedule(relay, engine)
    with Session(engine) as session, session.begin():
        assert [relay.cancel(session, each) for each in (first, first, uuid.uuid4())] == [True, False, False]
        schedule(relay, engine, "room:B")
        assert session.scalars(text(WAITING)).all() == ["room:B"]
        assert relay.cancel(session, schedule(relay, engine, "room:C"))
    assert column(engine, WAITING) == ["room:B"]


def test_a_transaction_finds_its_own_events_however_it_scheduled_them(relay, engine, database_url):
    sql_api.install(database_url, STREAMS)
    with Session(engine) as session, session.begin():
        with session.begin_nested() as savepoint:
            undone = relay.record(session, "room:A", "t", at=LATER).event_id
            savepoint.rollback()
        in_python = relay.record(session, "room:A", "t", at=LATER).event_id
        session.execute(text("CALL zzol_record_after('room:A', 't', '0', 60, @id)"))
        in_sql = session.scalar(text("SELECT @id"))
        assert [relay.cancel(session, each) for each in (undone, in_python, in_sql)] == [False, True, True]
    assert column(engine, WAITING) == []


@ON_ONE_DATABASE
def test_canceling_needs_no_connection_from_a_pool(engine, relay_tables, make_relay):
    relay = make_relay(engine, STREAMS, start=False, database_pool=1, database_timeout=2)
    timer = schedule(relay, engine)
    only_one = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=2)
    with relay._process.database.engine.connect():
        assert cancel(relay, only_one, timer)
    only_one.dispose()


def test_canceling_survives_the_loss_of_its_idle_connection(relay, engine):
    assert cancel(relay, engine, schedule(relay, engine))
    with Session(engine) as session:
        lookups = relay._process.database.lookups
        lost = lookups.scalar(
            session.connection(), lambda own: own.execute(text("SELECT CONNECTION_ID()")), "READ UNCOMMITTED"
        )
    execute(engine, f"KILL {lost}")
    assert cancel(relay, engine, schedule(relay, engine))


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_the_lookup_does_not_block_the_event_loop(relay, engine, driver):
    loop = asyncio.get_running_loop()

    def wait_for_loop(*_):
        has_run = threading.Event()
        loop.call_soon_threadsafe(has_run.set)
        assert has_run.wait(MAX_WAIT)

    event.listen(relay._process.database.lookups._engine, "before_cursor_execute", wait_for_loop)
    asynchronous = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    async with AsyncSession(asynchronous) as session, session.begin():
        timer = await relay.arecord(session, "room:A", "t", at=LATER)
        assert await relay.acancel(session, timer.event_id)
    await asynchronous.dispose()
