"""A busy consumer keeps its connection between transactions, and neither its handler nor the application notices."""

import asyncio
import contextlib
import contextvars
import inspect
import logging
import operator

import pytest
from sqlalchemy import Connection, QueuePool, create_engine, text
from sqlalchemy import event as events
from sqlalchemy.exc import ResourceClosedError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from tests.support.consumers import add_numbers, group_is_done, sees_later_commits, write
from tests.support.outbox import execute
from tests.support.requirements import require_mysqlclient
from tests.support.waiting import until
from zzol_relay.base.database.connections.application.pool_share import PoolShare
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.consumers.sql.kept_connections import Borrower, KeptConnections, is_reused

MODULE = "zzol_relay.consumers.sql.kept_connections"
CONNECTION_ID = text("SELECT CONNECTION_ID()")


@pytest.fixture(autouse=True)
def _busy_after_two_events(monkeypatch):
    monkeypatch.setattr(f"{MODULE}._BUSY_TRANSACTIONS", 1)
    monkeypatch.setattr(f"{MODULE}._BUSY_GAP_SECONDS", 600)
    monkeypatch.setattr(f"{MODULE}._MAX_AGE_SECONDS", 600)
    monkeypatch.setattr("zzol_relay.consumers.transactions.adapter._RETURN_INTERVAL_SECONDS", 0.02)
    # These polls would use the pool too.
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 600)


class Shop:
    """A consumer whose handler writes a row, and then calls ``step`` with a synchronous session."""

    def __init__(self, engine, make_shop, redis):
        self.is_async = hasattr(engine, "sync_engine")
        self.engine = engine.sync_engine if self.is_async else engine
        self.relay = make_shop(on=engine, consumer_concurrency=1)
        self.reused = []
        self._redis = redis
        self._sent = 0

    @contextlib.asynccontextmanager
    async def consuming(self, step=lambda session, number: None):
        def handle(session, event):
            self.reused.append(is_reused(session.connection()))
            write(session, event)
            step(session, event.data)

        async def handle_async(session, event):
            await session.run_sync(handle, event)

        self.relay.consumer("billing", stream="orders")(handle_async if self.is_async else handle)
        async with self.relay:
            yield

    async def handle(self, count):
        add_numbers(self._redis, "A", range(self._sent + 1, self._sent + count + 1))
        self._sent += count
        await until(lambda: group_is_done(self._redis))


@pytest.fixture
def engine_options():
    return {}


@pytest.fixture(
    params=[
        "pymysql",
        "asyncmy",
        pytest.param("aiomysql", marks=pytest.mark.variant),
        pytest.param("mysqldb", marks=pytest.mark.variant),
    ]
)
async def shop(request, engine, engine_options, effects, make_shop, redis_client):
    if request.param == "mysqldb":
        require_mysqlclient()
    url = engine.url.set(drivername=f"{engine.url.get_backend_name()}+{request.param}")
    create = create_async_engine if request.param in ("asyncmy", "aiomysql") else create_engine
    made = Shop(create(url, **engine_options), make_shop, redis_client)
    yield made
    await greenlet_spawn(made.engine.dispose)


@pytest.mark.parametrize("engine_options", [{}, {"isolation_level": "AUTOCOMMIT"}], ids=["default", "autocommit"])
async def test_the_connection_is_set_up_once_and_restored_when_the_consumer_rests(shop, engine, effects, monkeypatch):
    def state():
        with shop.engine.connect() as connection:
            return connection.scalar(text("SELECT @@autocommit")), connection.get_isolation_level()

    def step(session, number):
        assert sees_later_commits(session.connection(), engine)
        assert not session.scalar(text("SELECT @@autocommit"))

    before = await greenlet_spawn(state)
    async with shop.consuming(step):
        await shop.handle(5)
        assert shop.reused == [False, False, False, True, True]
        monkeypatch.setattr(f"{MODULE}._BUSY_GAP_SECONDS", 0)
        await until(lambda: shop.engine.pool.checkedout() == 0)
        for _ in range(shop.engine.pool.checkedin()):
            assert await greenlet_spawn(state) == before
    assert effects.of("A") == [1, 2, 3, 4, 5]


async def test_the_level_that_the_application_last_set_is_restored(shop, monkeypatch):
    def on_each_connection(work):
        with contextlib.ExitStack() as stack:
            return [work(stack.enter_context(shop.engine.connect())) for _ in range(5)]

    # The first poll for replays could hold a sixth connection, which would then take the place of one of the five.
    monkeypatch.setattr("zzol_relay.consumers.runner.ConsumerRunner._replay", lambda runner: asyncio.Event().wait())
    async with shop.consuming():
        for level in ("SERIALIZABLE", "READ UNCOMMITTED"):
            set_level = operator.methodcaller("exec_driver_sql", f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
            await greenlet_spawn(on_each_connection, set_level)
            monkeypatch.setattr(f"{MODULE}._BUSY_GAP_SECONDS", 600)
            await shop.handle(5)
            assert shop.reused[-1]
            monkeypatch.setattr(f"{MODULE}._BUSY_GAP_SECONDS", 0)
            await until(lambda: shop.engine.pool.checkedout() == 0)
            assert await greenlet_spawn(on_each_connection, Connection.get_isolation_level) == [level] * 5


@pytest.mark.parametrize("engine_options", [{"connect_args": {"init_command": "SET completion_type = 'CHAIN'"}}])
async def test_no_chained_transaction_passes_the_handlers_level_on(shop, engine):
    def levels_are_read_committed():
        with contextlib.ExitStack() as stack:
            return [sees_later_commits(stack.enter_context(shop.engine.connect()), engine) for _ in range(5)]

    await greenlet_spawn(levels_are_read_committed)
    await greenlet_spawn(shop.engine.dispose)
    async with shop.consuming():
        await shop.handle(1)
    assert await greenlet_spawn(levels_are_read_committed) == [False] * 5


def select_with_driver(session, name):
    selected = session.connection().connection.driver_connection.select_db(name)
    if inspect.isawaitable(selected):
        await_(selected)


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        pytest.param(lambda session, name: through_session(session, f"/* a */ USE {name}"), id="session"),
        pytest.param(lambda session, name: through_driver(session, f"use {name}"), id="cursor"),
        pytest.param(select_with_driver, id="select_db"),
    ],
)
async def test_a_database_that_a_handler_selects_does_not_reach_the_next_one(shop, engine, effects, select):
    """Event 3 switches back. Event 4 first forgets to, and then fails before it can."""
    calls = []

    def step(session, number):
        calls.append(number)
        if number in (3, 4) and calls.count(number) <= 2:
            select(session, "information_schema")
        if number == 3:
            select(session, engine.url.database)
        if calls == [1, 2, 3, 4, 4]:
            raise ValueError

    async with shop.consuming(step):
        await shop.handle(5)
    assert calls == [1, 2, 3, 4, 4, 4, 5]
    assert effects.of("A") == [1, 2, 3, 4, 5]


async def test_a_stored_connection_is_closed_although_the_consumer_keeps_it(shop):
    stored = []
    async with shop.consuming(
        lambda session, _: stored.append((session.connection(), session.connection().connection))
    ):
        await shop.handle(5)
        assert shop.reused[-1]
        for connection, pooled in stored:
            with pytest.raises(ResourceClosedError):
                await greenlet_spawn(connection.execute, text("DELETE FROM effect"))
            assert (pooled.is_valid, pooled.dbapi_connection) == (False, None)
    assert shop.engine.pool.checkedout() == 0


async def test_a_connection_that_died_between_two_events_costs_no_failure(shop, engine, effects, caplog):
    ids = []
    async with shop.consuming(lambda session, _: ids.append(session.scalar(CONNECTION_ID))):
        await shop.handle(4)
        assert shop.reused[-1]
        execute(engine, f"KILL {ids[-1]}")
        await shop.handle(1)
    assert effects.of("A") == [1, 2, 3, 4, 5]
    assert [each.message for each in caplog.records if each.levelno >= logging.WARNING] == []


async def test_a_failed_handler_leaves_nothing_on_the_connection(shop, effects):
    failures = [ValueError()]

    def step(session, number):
        if number == 4 and failures:
            raise failures.pop()

    async with shop.consuming(step):
        await shop.handle(5)
    assert shop.reused[3]
    assert effects.of("A") == [1, 2, 3, 4, 5]


def through_session(session, statement):
    session.execute(text(statement))


def through_driver(session, statement):
    cursor = session.connection().connection.dbapi_connection.cursor()
    cursor.execute(statement)
    cursor.close()


@pytest.mark.parametrize("run", [through_session, through_driver])
async def test_a_level_that_a_handler_sets_does_not_reach_the_next_one(shop, engine, run):
    seen = []

    def step(session, number):
        seen.append(sees_later_commits(session.connection(), engine))
        if number == 4:
            run(session, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")

    async with shop.consuming(step):
        await shop.handle(5)
    assert shop.reused[3]
    assert seen == [True] * 5


async def test_a_handler_that_records_an_event_keeps_its_connection(shop):
    def step(session, number):
        # On MariaDB, this statement names innodb_snapshot_isolation.
        shop.relay.record(session, "orders:A", "reminded", "please; call me", at="1h", name="reminder")

    async with shop.consuming(step):
        await shop.handle(5)
    assert shop.reused == [False, False, False, True, True]


async def test_the_applications_pool_listeners_run_for_each_event(shop):
    events.listen(shop.engine, "checkin", lambda connection, entry: entry.info.pop("tenant", None))
    found = []

    def step(session, number):
        info = session.connection().info
        found.append(info.get("tenant"))
        info["tenant"] = number

    async with shop.consuming(step):
        await shop.handle(5)
    assert found == [None] * 5


@pytest.mark.parametrize("engine_options", [{"pool_size": 2, "max_overflow": 0}])
async def test_a_small_pool_gets_its_connection_back_each_time(shop):
    async with shop.consuming():
        await shop.handle(5)
        await until(lambda: shop.engine.pool.checkedout() == 0)
    assert not any(shop.reused)


@pytest.mark.parametrize("is_async", [False, True])
async def test_kept_connections_return_before_others_could_exceed_the_share(is_async):
    engine = create_engine("sqlite:///file:kept?mode=memory&uri=true", poolclass=QueuePool, pool_size=5, max_overflow=0)
    share = PoolShare(engine.pool)
    copy = engine.execution_options()
    kept = KeptConnections(copy, share)
    kept.open()
    for _ in range(3):
        with Borrower(lambda: True), copy.begin():
            kept.count(is_reusable=True)
    held = []

    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            # Slots are reentrant, so each needs a context of its own.
            context = contextvars.Context()
            if is_async:
                slot = share.async_slot()
                await asyncio.create_task(slot.__aenter__(), context=context)
                stack.push_async_callback(
                    lambda slot=slot, context=context: asyncio.create_task(
                        slot.__aexit__(None, None, None), context=context
                    )
                )
            else:
                slot = share.slot()
                context.run(slot.__enter__)
                stack.callback(context.run, slot.__exit__, None, None, None)
            held.append(engine.pool.checkedout())
    kept.close()
    engine.dispose()
    assert held == [1, 1, 0]
