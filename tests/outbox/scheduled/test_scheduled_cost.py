"""Scheduling compiles nothing, and locks its channel unless the transaction provably holds that lock."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.sql.compiler import SQLCompiler

from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO
from tests.support.outbox import STREAMS, column, execute
from zzol_relay import Event, InvalidEventError
from zzol_relay.outbox.recorder import RecordingListener

pytestmark = ON_MARIADB_11_TOO

LATER = timedelta(hours=1)
CHANNELS = "SELECT channel FROM zzol_outbox_channel ORDER BY channel"


@pytest.fixture
def relay(engine: Any, relay_tables: Any, make_relay: Any) -> Any:
    return make_relay(engine, STREAMS, start=False)


def statements_of(session: Session) -> list[str]:
    statements: list[str] = []
    event.listen(session.connection(), "before_cursor_execute", lambda *call: statements.append(call[2]))
    return statements


def assert_locked(engine: Any, channel: str) -> None:
    with pytest.raises(OperationalError, match=r"Lock wait timeout|NOWAIT is set"):
        execute(engine, "SELECT * FROM zzol_outbox_channel WHERE channel = :name FOR UPDATE NOWAIT", name=channel)


@ON_MYSQLDB_TOO
def test_timers_compile_their_statements_once(relay, engine, monkeypatch):
    def schedule_and_cancel() -> None:
        with Session(engine.execution_options(compiled_cache=None)) as session, session.begin():
            for at in (LATER, datetime.now(UTC) + LATER):
                assert relay.cancel(session, relay.record(session, "room:A", "t", at=at).event_id)

    schedule_and_cancel()
    with monkeypatch.context() as patch:
        patch.setattr(SQLCompiler, "__init__", lambda *_, **__: pytest.fail("a statement was compiled"))
        schedule_and_cancel()


@pytest.mark.parametrize("first_at", [None, LATER])
@ON_MYSQLDB_TOO
def test_a_timer_of_a_locked_channel_takes_one_statement(relay, engine, first_at):
    with Session(engine) as session, session.begin():
        relay.record(session, "room:A", "t", at=first_at)
        statements = statements_of(session)
        relay.record(session, "room:A", "t", at=LATER)
        relay.record(session, "room:A", "t", at=LATER)
        assert_locked(engine, "room:A")
    assert len(statements) == 2


@pytest.mark.extended
@pytest.mark.parametrize("first_at", [None, LATER])
@ON_MYSQLDB_TOO
def test_a_timer_locks_again_after_the_lock_was_released(relay, engine, first_at):
    with Session(engine) as session, session.begin():
        driver = session.connection().connection
        releases = {
            "room:commit": driver.commit,
            "room:rollback": driver.rollback,
            "room:savepoint": lambda: driver.cursor().execute("ROLLBACK TO SAVEPOINT own"),
        }
        for channel, release in releases.items():
            session.execute(text("SAVEPOINT own"))
            relay.record(session, channel, "t", at=first_at)
            release()
            relay.record(session, channel, "t", at=LATER)
            assert_locked(engine, channel)
            driver.commit()
    assert column(engine, CHANNELS) == list(releases)


@ON_MYSQLDB_TOO
def test_neither_another_channel_nor_a_refused_event_counts_as_the_lock(relay, engine):
    with Session(engine) as session, session.begin():
        used = relay.record(session, "room:A", "t").event_id
        relay.record(session, "room:B", "t", at=LATER)
        with pytest.raises(InvalidEventError):
            relay.record(session, Event("room:C", "t", event_id=used))
        relay.record(session, "room:C", "t", at=LATER)
    assert column(engine, CHANNELS) == ["room:A", "room:B", "room:C"]


@ON_MYSQLDB_TOO
def test_a_timer_does_not_hide_that_an_event_was_rolled_back(relay, engine):
    committed: list[Event] = []
    listener = RecordingListener(recorded=lambda events: None, committed=lambda events, outer: committed.extend(events))
    relay._process.outbox.recorder.listeners.append(listener)
    with Session(engine) as session, session.begin():
        kept = relay.record(session, "room:A", "kept")
        with session.begin_nested() as savepoint:
            relay.record(session, "room:A", "undone")
            savepoint.rollback()
        relay.record(session, "room:A", "t", at=LATER)
    assert committed == [kept]


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_an_async_timer_locks_again_only_after_another_command(relay, engine, driver):
    asynchronous = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    async with AsyncSession(asynchronous) as session, session.begin():
        statements = await session.run_sync(statements_of)
        await session.execute(text("SAVEPOINT own"))
        await relay.arecord(session, "room:A", "t")
        await relay.arecord(session, "room:A", "t", at=LATER)
        await session.execute(text("ROLLBACK TO SAVEPOINT own"))
        timer = await relay.arecord(session, "room:A", "t", at=datetime.now(UTC) + LATER)
        assert await relay.acancel(session, timer.event_id)
    await asynchronous.dispose()
    assert sum("zzol_outbox_channel" in statement for statement in statements) == 2
    assert column(engine, CHANNELS) == ["room:A"]
