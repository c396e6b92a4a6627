"""The server ends a frozen handler's transaction, but not a slow one's."""

import asyncio
import time

import pytest
from pymysql.cursors import SSCursor
from sqlalchemy import Engine, text
from sqlalchemy.event import listen, remove
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import FAST, ORDERS, add_numbers, group_is_done, inbox, write
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.slow_pings import is_pinging, slow_down_pings
from tests.support.waiting import until, wait_until
from zzol_relay.consumers.sql.idle_limit import IdleLimit

LIMIT = "SELECT @@wait_timeout"


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit.IDLE_LIMIT_SECONDS", 1)
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit._PING_INTERVAL_SECONDS", 0.1)


@pytest.mark.parametrize(("given", "expected"), [("url", 600), ("engine", 600), ("engine with its own", 60)])
def test_the_limit_holds_only_for_handlers(given, expected, engine, make_engine, start_consumer, redis_client, effects):
    own = {"init_command": "SET wait_timeout = 60"} if given.endswith("own") else {}
    single = make_engine(engine.url, pool_size=1, max_overflow=0, connect_args=own)
    before = column(single, LIMIT)
    seen = []

    def handle(session, event):
        seen.append(session.scalar(text(LIMIT)))
        assert event.data == 1

    on = engine.url.render_as_string(hide_password=False) if given == "url" else single
    start_consumer(handle, on=on, max_attempts=1)
    add_numbers(redis_client, "A", [1, 2])
    wait_until(lambda: group_is_done(redis_client))
    assert (seen, column(single, LIMIT)) == ([expected, expected], before)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("name", ["wait", "idle_transaction", "idle_write_transaction", "idle_readonly_transaction"])
def test_the_timeout_that_the_application_last_set_is_lowered_and_restored(
    name, engine, make_engine, start_consumer, redis_client, effects
):
    single = make_engine(engine.url, pool_size=1, max_overflow=0)
    query = f"SELECT @@{name}_timeout"
    seen = []
    start_consumer(lambda session, event: seen.append(session.scalar(text(query))), on=single)
    for number, seconds in enumerate((3600, 600, 60, 7200), 1):
        execute(single, f"SET SESSION {name}_timeout = {seconds}")
        add_numbers(redis_client, "A", [number])
        wait_until(lambda: group_is_done(redis_client))
        assert column(single, query) == [seconds]
    assert seen == [600, 600, 60, 600]


@ON_ONE_DATABASE
def test_unchanged_timeouts_are_read_once(engine, make_engine, start_consumer, redis_client, effects):
    single = make_engine(engine.url, pool_size=1, max_overflow=0, pool_pre_ping=True)
    listen(single, "checkout", lambda driver, entry, pooled: driver.cursor().execute("SET @tenant = 1"))
    statements = []
    listen(single, "before_cursor_execute", lambda connection, cursor, sql, *rest: statements.append(sql))
    start_consumer(on=single)
    add_numbers(redis_client, "A", [1, 2, 3])
    effects.wait_for(3)
    assert sum("SESSION.wait_timeout" in sql for sql in statements) == 1


@pytest.mark.slow
@ON_MYSQLDB_TOO
@pytest.mark.usefixtures("short_limit")
@pytest.mark.parametrize(
    "work", ["waits", "streams", "uses the driver", "bypasses the pool", "constructs a cursor", "calls a procedure"]
)
def test_a_slow_handler_is_not_cut_off(work, engine, start_consumer, redis_client, effects):
    query = "SELECT 1 UNION SELECT 2 UNION SELECT 3"
    execute(engine, f"CREATE PROCEDURE three_rows() {query}")
    rows = []
    cursors = {
        "uses the driver": lambda pooled: pooled.cursor(),
        "bypasses the pool": lambda pooled: pooled.driver_connection.cursor(),
        "constructs a cursor": lambda pooled: engine.dialect.loaded_dbapi.cursors.SSCursor(pooled.driver_connection),
    }

    def handle(session, event):
        rows.append("called")
        if work in cursors:
            result = cursors[work](session.connection().connection)
            result.execute(f"{query} FROM DUAL WHERE SLEEP(0.4) = 0")
        elif work == "calls a procedure":
            result = session.execute(text("CALL three_rows()"))
        else:
            result = session.execute(text(query), execution_options={"yield_per": 1} if work == "streams" else {})
        time.sleep(1.5)
        rows.extend(row[0] for row in result.fetchall())
        write(session, event)

    start_consumer(handle)
    add_numbers(redis_client, "A", [1])
    effects.wait_for(1)
    assert rows == ["called", 1, 2, 3]


@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.usefixtures("short_limit")
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_a_slow_async_handler_is_not_cut_off(driver, make_relay, engine, redis_client, effects):
    async_engine = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"), pool_size=1, max_overflow=0)
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST)
    limits = []

    @relay.consumer("billing", stream="orders")
    async def handle(session, event):
        await session.execute(text("SELECT SLEEP(0.3)"))
        limits.append(await session.scalar(text(LIMIT)))
        await asyncio.sleep(1.5)
        await session.run_sync(write, event)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(effects.count)
    async with async_engine.connect() as connection:
        assert (limits, await connection.scalar(text(LIMIT))) == ([1], column(engine, LIMIT)[0])
    await async_engine.dispose()


@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.usefixtures("short_limit")
def test_without_pings_the_locks_are_released_and_no_attempt_is_used(
    engine, start_consumer, redis_client, effects, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit._PING_INTERVAL_SECONDS", 3600)
    connections = []

    def handle(session, event):
        write(session, event)
        connections.append(session.scalar(text("SELECT CONNECTION_ID()")))
        if len(connections) == 1:
            wait_until(lambda: connections[0] not in column(engine, "SELECT id FROM information_schema.processlist"))

    start_consumer(handle, max_attempts=1)
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    assert (len(connections), inbox(engine), effects.count()) == (2, {"applied": 1}, 1)


@pytest.mark.extended
@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.usefixtures("short_limit")
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
@pytest.mark.parametrize("through", ["the driver", "the adapter", "a procedure"])
async def test_no_ping_disturbs_a_statement_on_an_async_driver(
    driver, through, make_relay, engine, redis_client, effects
):
    async_engine = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST)
    query = "SELECT @@wait_timeout, SLEEP(0.5)"
    execute(engine, f"CREATE PROCEDURE slowly() {query}")
    rows = []

    def use_adapter(session):
        cursor = session.connection().connection.dbapi_connection.cursor()
        cursor.execute(query)
        return cursor.fetchall()

    @relay.consumer("billing", stream="orders")
    async def handle(session, event):
        rows.append("called")
        if through == "the adapter":
            rows.extend(await session.run_sync(use_adapter))
        elif through == "a procedure":
            rows.extend(await session.execute(text("CALL slowly()")))
        else:
            pooled = await (await session.connection()).get_raw_connection()
            async with pooled.driver_connection.cursor() as cursor:
                await cursor.execute(query)
                rows.extend(await cursor.fetchall())
        await session.run_sync(write, event)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(effects.count)
    await async_engine.dispose()
    assert rows == ["called", (column(engine, LIMIT)[0], 0)]


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("first", ["record", "the driver"])
def test_a_handler_can_record_beside_a_statement_on_the_driver(first, engine, start_consumer, redis_client):
    relays = []

    def handle(session, event):
        if first == "record":
            relays[0].record(session, event.reply("first", channel="orders:B"))
        session.connection().connection.driver_connection.cursor().execute("DO 1")
        relays[0].record(session, event.reply("last", channel="orders:B"))

    relays.append(start_consumer(handle, max_attempts=1, declare={"types": ["order.paid"]}))
    add_numbers(redis_client, "A", [1, 2])
    wait_until(lambda: inbox(engine) == {"applied": 2})
    recorded = column(engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id")
    assert recorded == (["first", "last"] if first == "record" else ["last"]) * 2


@pytest.mark.slow
@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("work", ["records", "uses the driver"])
def test_a_handler_waits_for_a_ping_that_is_on_its_way(work, engine, start_consumer, redis_client, monkeypatch):
    slow_down_pings(monkeypatch)
    relays, results = [], []

    def handle(session, event):
        wait_until(lambda: is_pinging(engine))
        if work == "records":
            relays[0].record(session, event.reply("billed", channel="orders:Zoë"))
            results.append(session.scalar(text(LIMIT)))
        else:
            cursor = session.connection().connection.driver_connection.cursor()
            cursor.execute("SELECT %s + 0", ["600"])
            results.extend(cursor.fetchone())

    relays.append(start_consumer(handle, max_attempts=1, declare={"types": ["order.paid"]}))
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: inbox(engine))
    assert (results, inbox(engine)) == ([600], {"applied": 1})


@pytest.mark.extended
@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_an_async_driver_waits_for_a_ping_that_is_on_its_way(
    driver, make_relay, engine, redis_client, effects, monkeypatch
):
    slow_down_pings(monkeypatch)
    async_engine = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST)
    rows = []

    @relay.consumer("billing", stream="orders")
    async def handle(session, event):
        rows.append("called")
        pooled = await (await session.connection()).get_raw_connection()
        await until(lambda: is_pinging(engine))
        async with pooled.driver_connection.cursor() as cursor:
            await cursor.execute("SELECT 42")
            rows.extend(await cursor.fetchall())
        await session.run_sync(write, event)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(effects.count)
    await async_engine.dispose()
    assert rows == ["called", (42,)]


@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.usefixtures("short_limit")
def test_no_ping_swallows_a_procedures_late_error(engine, start_consumer, redis_client, effects):
    execute(engine, "CREATE PROCEDURE pay() BEGIN SELECT 1; SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no funds'; END")

    def handle(session, event):
        unread = session.execute(text("CALL pay()"))
        time.sleep(0.5)
        write(session, event)
        unread.close()

    start_consumer(handle, max_attempts=1)
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: group_is_done(redis_client))
    assert effects.count() == 0
    assert "1644" in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter")[0]


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_ordinary_work_keeps_the_limit(engine, start_consumer, redis_client):
    relays, limits = [], []

    def handle(session, event):
        relays[0].record(session, event.reply("held", "call me; later", channel="orders:B"))
        with session.begin_nested():
            relays[0].record_now(session, event.reply("at_once", channel="orders:B"))
        limits.append(session.scalar(text(f"{LIMIT} FROM DUAL WHERE 'call me; later' <> ''")))

    relays.append(start_consumer(handle, max_attempts=1, declare={"types": ["order.paid"]}))
    add_numbers(redis_client, "A", [1, 2])
    wait_until(lambda: inbox(engine) == {"applied": 2})
    assert limits == [600, 600]


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("work", ["records", "calls a procedure"])
def test_a_listener_of_all_engines_sees_no_second_begin(work, engine, start_consumer, redis_client, effects):
    execute(engine, "CREATE PROCEDURE nothing() DO 1")
    relays = []

    def begin(connection):
        connection.exec_driver_sql("BEGIN")

    def handle(session, event):
        write(session, event)
        if work == "records":
            relays[0].record(session, event.reply("billed", channel="orders:B"))
        session.execute(text("DO 1" if work == "records" else "CALL nothing()"))
        raise ValueError

    listen(Engine, "begin", begin)
    try:
        relays.append(start_consumer(handle, max_attempts=1))
        add_numbers(redis_client, "A", [1])
        wait_until(lambda: group_is_done(redis_client))
        relays[0].stop()
    finally:
        remove(Engine, "begin", begin)
    assert (inbox(engine), effects.count()) == ({"dead": 1}, 0)


@pytest.mark.slow
@ON_ONE_DATABASE
async def test_a_canceled_lift_is_repeated(make_relay, engine, redis_client, effects, monkeypatch):
    slow_down_pings(monkeypatch)
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST)
    limits = []

    @relay.consumer("billing", stream="orders")
    async def handle(session, event):
        pooled = await (await session.connection()).get_raw_connection()
        await until(lambda: is_pinging(engine))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), pooled.driver_connection.cursor() as cursor:
                await cursor.execute("SELECT 42")
        async with pooled.driver_connection.cursor() as cursor:
            await cursor.execute(LIMIT)
            limits.extend(await cursor.fetchone())
        await session.run_sync(write, event)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(effects.count)
    await async_engine.dispose()
    assert limits == column(engine, LIMIT)


@ON_ONE_DATABASE
def test_a_ping_leaves_streamed_rows_that_nothing_has_announced(engine):
    with engine.begin() as connection:
        limit = IdleLimit(connection)
        assert limit.is_set
        with SSCursor(connection.connection.driver_connection) as cursor:
            cursor.execute("SELECT 1 UNION SELECT 2 UNION SELECT 3")
            limit.ping()
            assert list(cursor) == [(1,), (2,), (3,)]
