"""Payloads and IDs reach the database unchanged through the application's connection, with any driver and SQL mode."""

import asyncio
import json
import uuid
from datetime import timedelta

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from tests.support.consumers import FAST, ORDERS
from tests.support.outbox import column, execute
from tests.support.requirements import require_module
from tests.support.waiting import until
from zzol_relay import DeadLetterFilter, Event, migrate

ASYNC_DRIVERS = ["aiomysql", "asyncmy"]
ON_EVERY_DRIVER = pytest.mark.parametrize("driver", [*ASYNC_DRIVERS, "pymysql", "mysqldb"])
ON_ASYNC_DRIVERS = pytest.mark.parametrize("driver", ASYNC_DRIVERS)
IN_BOTH_MODES = pytest.mark.parametrize("mode", ["NO_BACKSLASH_ESCAPES", "ANSI_QUOTES"])
DATA = {"line": 'it\'s "my" turn \\ 100% %s\n방 🎮'}
CHANNEL = "orders:it's\\%s"
IDS = [uuid.UUID(bytes=b"'\\\"\0\n\xff%s".ljust(16, bytes([number]))) for number in range(6)]
EVENTS = [Event(CHANNEL, "said", DATA, event_id=each) for each in IDS]


@pytest.fixture
def mode():
    return "NO_BACKSLASH_ESCAPES"


@pytest.fixture
async def theirs(engine, driver, mode):
    """The application's engine."""
    if driver == "mysqldb":
        require_module("MySQLdb")
    create = create_async_engine if driver in ASYNC_DRIVERS else create_engine
    url = engine.url.set(drivername=f"mysql+{driver}")
    made = create(url, connect_args={"init_command": f"SET sql_mode = 'STRICT_ALL_TABLES,{mode}'"})
    yield made
    await greenlet_spawn(getattr(made, "sync_engine", made).dispose)


async def commit(engine, work):
    def run():
        with Session(getattr(engine, "sync_engine", engine)) as session, session.begin():
            work(session)

    await (greenlet_spawn(run) if engine.dialect.is_async else asyncio.to_thread(run))


@ON_EVERY_DRIVER
@IN_BOTH_MODES
@pytest.mark.usefixtures("relay_tables")
async def test_events_and_timers_are_stored_unchanged(engine, theirs, make_relay):
    def work(session):
        relay.record(session, EVENTS[0])
        relay.record_all(session, EVENTS[1:3])
        session.execute(text("DO 1"))
        relay.record_now(session, EVENTS[3])
        for timer in EVENTS[4:]:
            relay.record(session, timer, at=timedelta(hours=1))
        assert relay.cancel(session, IDS[5])

    async with make_relay(theirs, [ORDERS], start=False, worker=False) as relay:
        await commit(theirs, work)
    for rows, ids in (("zzol_outbox_event", IDS[:4]), ("zzol_outbox_scheduled WHERE ended_at IS NULL", IDS[4:5])):
        assert column(engine, f"SELECT event_id FROM {rows} ORDER BY id") == [each.bytes for each in ids]
        assert [json.loads(each) for each in column(engine, f"SELECT payload FROM {rows}")] == [DATA] * len(ids)


@pytest.mark.extended
@ON_EVERY_DRIVER
@IN_BOTH_MODES
@pytest.mark.usefixtures("relay_tables")
async def test_a_consumer_stores_outcomes_and_replays_a_dead_letter(engine, theirs, make_relay):
    relay = make_relay(theirs, [ORDERS], start=False, **FAST)
    failing = {IDS[5]}
    handled = {}

    def handle(session, event):
        if event.event_id in failing:
            raise ValueError("it's broken")
        handled[event.event_id] = event.data

    async def ahandle(session, event):
        handle(session, event)

    async def until_stored(outcome, ids):
        query = f"SELECT event_id FROM zzol_inbox_event WHERE outcome = '{outcome}' ORDER BY sequence"
        await until(lambda: column(engine, query) == [each.bytes for each in ids])

    relay.consumer("chat", stream="orders", max_attempts=1)(ahandle if theirs.dialect.is_async else handle)
    async with relay:
        # Single events and batches use different statements.
        for start, end in ((0, 1), (1, 2), (2, 5)):
            await commit(engine, lambda session, some=EVENTS[start:end]: relay.record_all(session, some))
            await until_stored("applied", IDS[:end])
        await commit(engine, lambda session: relay.record(session, EVENTS[5]))
        await until_stored("dead", IDS[5:])
        failing.clear()
        await asyncio.to_thread(relay.consumer_dead_letters.replay, DeadLetterFilter())
        await until_stored("applied", IDS)
    assert handled == dict.fromkeys(IDS, DATA)


@ON_ASYNC_DRIVERS
@pytest.mark.extended
async def test_migrate_stores_the_deployment_id(engine, theirs, monkeypatch):
    monkeypatch.setattr("secrets.token_bytes", lambda size: b"'" * size)
    async with theirs.begin() as connection:
        await connection.run_sync(migrate)
    assert b"'" * 16 in column(engine, "SELECT holder FROM zzol_relay_duty")


@ON_ASYNC_DRIVERS
@pytest.mark.parametrize("mode", ["ANSI_QUOTES"])
@pytest.mark.usefixtures("relay_tables")
async def test_only_the_relays_statements_change_and_only_while_the_mode_is_set(engine, theirs, make_relay):
    sent = []
    event.listen(theirs.sync_engine, "after_cursor_execute", lambda *arguments: sent.append(arguments[2]))

    def work(session):
        relay.record_now(session, EVENTS[0])
        assert "UNHEX" not in str(sent)
        session.execute(text("SET sql_mode = 'NO_BACKSLASH_ESCAPES'"))
        relay.record_now(session, EVENTS[1])
        with pytest.raises(DBAPIError) as raised:
            relay.record(session, EVENTS[2], at=timedelta(hours=1))
        assert b"turn".hex() not in str(raised.value)
        session.execute(text("SELECT :own"), {"own": b"x"})
        assert "UNHEX" not in sent[-1]

    async with make_relay(theirs, [ORDERS], start=False, worker=False) as relay:
        execute(
            engine, "CREATE TRIGGER refuse BEFORE INSERT ON zzol_outbox_scheduled FOR EACH ROW SIGNAL SQLSTATE '45000'"
        )
        try:
            await commit(theirs, work)
        finally:
            execute(engine, "DROP TRIGGER refuse")
