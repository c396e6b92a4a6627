"""A checkpoint that is advanced ahead of its handler commits only with the inbox row, and the handler can't tell."""

import asyncio
import inspect
from contextlib import suppress

import asyncmy
import pymysql
import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from tests.consumers.deadlocks import lose_a_deadlock
from tests.support.consumers import (
    ORDERS,
    WRITE,
    add_entry,
    commit_unnoticed,
    group_is_done,
    inbox,
    order,
    record,
    write,
)
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.random_transactions import DRIVERS
from tests.support.requirements import require_module
from tests.support.waiting import until
from zzol_relay import Event, RejectedError

pytestmark = [pytest.mark.usefixtures("effects"), pytest.mark.main_path, pytest.mark.locks_and_plans]

CHECKPOINT = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel = 'orders:A'"


@pytest.fixture
def handle(engine, make_relay, redis_client, monkeypatch):
    """Lets a consumer handle three events, one at a time. ``step`` runs in the first call for the second event."""
    # A stalled machine must not end the fast path.
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)

    async def run(step, driver="pymysql", prepare=lambda own: None, session_class=None, **options):
        seen_checkpoints = []

        def handler(session, event):
            write(session, event)
            if event.data == 2 and not seen_checkpoints:
                seen_checkpoints.append(session.scalar(text(CHECKPOINT)))
                step(session)

        async def async_handler(session, event):
            await session.run_sync(handler, event)

        require_module("MySQLdb" if driver == "mysqldb" else driver)
        is_async = driver in ("aiomysql", "asyncmy")
        create = create_async_engine if is_async else create_engine
        own = create(engine.url.set(drivername=f"mysql+{driver}"), **options)
        prepare(own)
        producer = make_relay(engine, [ORDERS], worker=False)
        relay = make_relay(own, [ORDERS], worker=False, start=False)
        declare = relay.consumer("billing", stream="orders", retry_delay=0.01, session_class=session_class)
        declare(async_handler if is_async else handler)
        async with relay:
            for number in (1, 2, 3):
                await asyncio.to_thread(record, producer, engine, [order("A", number)])
                await until(lambda number=number: sum(inbox(engine).values()) == number and group_is_done(redis_client))
        await own.dispose() if is_async else own.dispose()
        assert column(engine, CHECKPOINT) == [3]
        return "reserved" if seen_checkpoints == [2] else "locked"

    return run


def commit_on_the_driver(session):
    session.connection().connection.dbapi_connection.commit()


def commit_after_undoing_a_savepoint(session):
    savepoint = session.begin_nested()
    session.execute(text("DELETE FROM effect"))
    savepoint.rollback()
    commit_unnoticed(session)


def turn_autocommit_on(session):
    cursor = session.connection().connection.cursor()
    cursor.execute("SET @unused = ';', autocommit = 1")
    cursor.execute("SET autocommit = 0")
    cursor.close()


@pytest.mark.parametrize(
    ("driver", "commit"),
    [
        *(("pymysql", each) for each in (commit_unnoticed, commit_after_undoing_a_savepoint, turn_autocommit_on)),
        *((driver, commit_on_the_driver) for driver in DRIVERS),
    ],
)
async def test_a_crash_after_a_commit_by_the_handler_would_skip_no_event(handle, engine, effects, driver, commit):
    committed = []

    def step(session):
        commit(session)
        committed.append((column(engine, CHECKPOINT), inbox(engine)))

    assert await handle(step, driver) == "reserved"
    assert (committed, effects.of("A")) == ([([1], {"applied": 1})], [1, 2, 3])


async def test_a_handler_that_goes_on_after_a_deadlock_runs_again(handle, engine, effects):
    def step(session):
        with suppress(DBAPIError):
            lose_a_deadlock(engine, session)
        session.execute(text("DELETE FROM effect"))

    execute(engine, "CREATE TABLE hot (id INT PRIMARY KEY, number INT)")
    execute(engine, "INSERT INTO hot VALUES " + ", ".join(f"({number}, 0)" for number in range(200)))
    assert await handle(step) == "reserved"
    assert effects.of("A") == [1, 2, 3]


async def test_nothing_comes_between_a_statement_and_the_questions_about_it(handle, engine):
    answers = []

    def step(session):
        session.execute(text("INSERT IGNORE INTO once VALUES (1), (2), (3)"))
        session.execute(text("SET @inserted = ROW_COUNT()"))
        session.execute(text("INSERT IGNORE INTO once VALUES (1)"))
        answers.append([row[1] for row in session.execute(text("SHOW WARNINGS"))])
        session.execute(text("GET DIAGNOSTICS @warnings = NUMBER"))
        answers.append(tuple(session.execute(text("SELECT @inserted, @warnings")).one()))

    execute(engine, "CREATE TABLE once (id INT PRIMARY KEY)")
    assert await handle(step) == "reserved"
    assert answers == [[1062], (3, 1)]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("then", ["DO 0", "CALL nothing()"])
@pytest.mark.parametrize("rejects", [False, True])
async def test_a_handler_may_read_a_table_without_savepoints(handle, engine, effects, then, rejects):
    def step(session):
        session.execute(text("SELECT * FROM tariff")).all()
        session.execute(text(then))
        if rejects:
            raise RejectedError("never")

    execute(engine, "CREATE TABLE tariff (id INT) /*M! ENGINE = Aria */")
    execute(engine, "CREATE PROCEDURE nothing() DO 0")
    assert await handle(step) == "reserved"
    assert effects.of("A") == ([1, 3] if rejects else [1, 2, 3])


async def test_an_event_takes_four_statements_and_the_commit_is_one_of_them(handle, monkeypatch):
    sent = []
    send = pymysql.Connection._execute_command

    def note(driver, command, sql):
        sent.append((driver, sql if isinstance(sql, str) else sql.decode(errors="replace")))
        send(driver, command, sql)

    monkeypatch.setattr(pymysql.Connection, "_execute_command", note)
    assert await handle(lambda session: None) == "reserved"
    handlers_driver = [driver for driver, sql in sent if sql.startswith("INSERT INTO effect")][-1]
    writes = [sql.split()[:3] for driver, sql in sent if driver is handlers_driver]
    at = max(index for index, words in enumerate(writes) if words[-1].startswith("effect"))
    assert [words[-1] for words in writes[at - 1 : at + 3]] == [
        "zzol_inbox_checkpoint",
        "effect",
        "zzol_inbox_event",
        "COMMIT",
    ]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("name", ["before_cursor_execute", "after_cursor_execute", "before_execute"])
async def test_a_listener_sees_every_write_to_the_inbox_and_may_run_statements(handle, effects, name):
    seen = []

    def listener(**arguments):
        seen.append(str(arguments.get("statement", arguments.get("clauseelement"))))
        if "cursor" in arguments and seen[-1].startswith("INSERT"):
            arguments["cursor"].execute("SET time_zone = '+00:00'")

    def listen(own):
        event.listen(own, name, listener, named=True)

    assert await handle(lambda session: None, prepare=listen) == "locked"
    assert sum(each.startswith("INSERT INTO zzol_inbox_event") for each in seen) == 3
    assert effects.of("A") == [1, 2, 3]


@ON_ONE_DATABASE
@pytest.mark.parametrize(("level", "expected"), [(None, "reserved"), ("SERIALIZABLE", "locked")])
async def test_a_routing_session_gets_a_reservation_only_on_the_relays_engine(handle, effects, level, expected):
    engines = []

    class Routed(Session):
        def get_bind(self, *arguments, **keywords):
            return engines[0]

    def choose(own):
        engines.append(own.execution_options(isolation_level=level) if level else own)

    assert await handle(lambda session: None, prepare=choose, session_class=Routed) == expected
    assert effects.of("A") == [1, 2, 3]


@ON_ONE_DATABASE
async def test_a_handler_may_record_and_write_elsewhere(engine, make_engine, make_relay, effects, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    elsewhere = make_engine(engine.url)

    class Routed(Session):
        def get_bind(self, *arguments, bind=None, **keywords):
            return bind or engine

    relay = make_relay(engine, [ORDERS], worker=False, start=False)

    @relay.consumer("billing", stream="orders", types=["placed"], session_class=Routed, max_attempts=1)
    def handler(session, event):
        session.execute(WRITE, {"channel": "A", "number": event.data}, bind_arguments={"bind": elsewhere})
        relay.record(session, "orders:B", "billed")

    async with relay:
        for number in (1, 2):
            await asyncio.to_thread(record, relay, engine, [Event(channel="orders:A", type="placed", data=number)])
            await until(lambda number=number: effects.count() == number or "dead" in inbox(engine))
    assert effects.of("A") == [1, 2]


async def test_a_connection_that_was_left_in_autocommit_gets_no_reservation(handle, effects):
    def turn_on(own):
        event.listen(own.pool, "checkout", lambda driver, *_: driver.autocommit(True))

    assert await handle(lambda session: None, prepare=turn_on, isolation_level="READ COMMITTED") == "locked"
    assert effects.of("A") == [1, 2, 3]


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_prepared_statements_of_asyncmy_repeat_no_handler(handle, caplog):
    if "stmt_cache_size" not in inspect.signature(asyncmy.Connection).parameters:
        pytest.skip("this version of asyncmy prepares no statements")
    await handle(lambda session: None, "asyncmy", connect_args={"stmt_cache_size": 32})
    assert [each.message for each in caplog.records if each.levelname in ("WARNING", "ERROR")] == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_channel_has_one_checkpoint_whatever_the_character_set(
    engine, make_engine, start_consumer, redis_client, effects, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    own = make_engine(engine.url)
    event.listen(own, "connect", lambda driver, entry: driver.cursor().execute("SET NAMES latin1"))
    start_consumer(on=own)
    # A consumer's first event never takes the fast path, and neither does one after a gap.
    for count, (channel, sequence) in enumerate([("A", 1), ("é", 1), ("é", 3)], start=1):
        add_entry(redis_client, channel, count, sequence=sequence)
        effects.wait_for(count)
    assert column(engine, "SELECT COUNT(*) FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:%'") == [2]


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_timeout_before_the_first_statement_on_a_kept_aiomysql_connection_uses_an_attempt(
    engine, make_relay, redis_client, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.sql.lone_event._MAX_CLOCK_ERROR_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.sql.kept_connections._BUSY_GAP_SECONDS", 600)
    calls = []

    async def handler(session, event):
        calls.append(event.data)
        if event.data == 20:
            await asyncio.Event().wait()

    for number in range(1, 21):
        add_entry(redis_client, "A", number, sequence=number)
    own = create_async_engine(engine.url.set(drivername="mysql+aiomysql"), pool_size=30)
    relay = make_relay(own, [ORDERS], worker=False, start=False)
    relay.consumer("billing", stream="orders", timeout=1, max_attempts=1)(handler)
    async with relay:
        await until(lambda: inbox(engine).get("dead"))
    await own.dispose()
    assert calls == list(range(1, 21))
