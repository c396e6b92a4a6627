"""Exactly-once holds whatever a handler does with its session. See the design note of ``consumers.transactions``."""

import asyncio
import contextlib
import dataclasses
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import (
    Column,
    ForeignKey,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    inspect,
    select,
    text,
    update,
)
from sqlalchemy import event as events
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship
from sqlalchemy.util import await_only, greenlet_spawn

from tests.support.consumers import WRITE, Effects, add_numbers, group_is_done, order, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.requirements import require_mysqlclient
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import DeadLetterFilter, RelayError
from zzol_relay.outbox.sessions import call_at_end
from zzol_relay.telemetry import ConsumerFailed

ASYNC_DRIVERS = ["asyncmy", "aiomysql", "aiosqlite"]
SYNC_DRIVERS = ["pymysql", pytest.param("mysqldb", marks=pytest.mark.variant), "pysqlite"]
ROWS = 3
"""How many rows an unruly handler writes, one statement at a time."""
DIGITS = " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10))
MANY_ROWS = text(f"SELECT a.n FROM ({DIGITS}) a, ({DIGITS}) b, ({DIGITS}) c, ({DIGITS}) d")
COUNT = text("SELECT COUNT(*) FROM effect")
REFUSED = "refused a write through the session of a handler that has ended"

pytestmark = pytest.mark.usefixtures("relay_tables")


class Base(DeclarativeBase):
    pass


class Effect(Base):
    __tablename__ = "effect"
    id: Mapped[int] = mapped_column(primary_key=True)
    channel: Mapped[str] = mapped_column(default="A")
    number: Mapped[int]


@dataclasses.dataclass
class Shop:
    """An application on one driver, whose events all wait in channel A before its consumer starts."""

    engine: object
    effects: Effects
    redis: object
    make: object
    pool: ThreadPoolExecutor
    tasks: list = dataclasses.field(default_factory=list)
    calls: Counter = dataclasses.field(default_factory=Counter)
    relay: object = None

    @contextlib.asynccontextmanager
    async def consuming(self, handler, numbers, settings=None, **options):
        self.relay = self.make(on=self.engine, consumer_concurrency=1, **settings or {})
        defaults = {"max_attempts": 2, "own_transaction": False, "on_replay": "apply"}
        self.relay.consumer("billing", stream="orders", **defaults | options)(handler)
        add_numbers(self.redis, "A", numbers)
        async with self.relay:
            yield

    async def consume(self, handler, numbers, settings=None, **options):
        async with self.consuming(handler, numbers, settings, **options):
            await self.done()

    async def done(self):
        await until(lambda: group_is_done(self.redis))
        await until(lambda: all(task.done() for task in self.tasks))

    def start(self, coroutine):
        self.tasks.append(asyncio.ensure_future(coroutine))
        # Retrieve the error, which asyncio would otherwise log.
        self.tasks[-1].add_done_callback(lambda task: task.cancelled() or task.exception())
        return self.tasks[-1]

    def submit(self, function, *arguments):
        self.tasks.append(self.pool.submit(function, *arguments))
        return self.tasks[-1]

    def dead_letters(self):
        return column(self.effects.engine, "SELECT last_error FROM zzol_inbox_dead_letter")

    async def assert_pool_works(self):
        """The application can read and write on each pooled connection, and gets its own answers."""

        def use(connection, number):
            assert connection.scalar(text(f"SELECT {number}")) == number
            connection.execute(WRITE, {"channel": "pool", "number": number})
            connection.rollback()

        async with contextlib.AsyncExitStack() as stack:
            for number in range(self.engine.pool.checkedin() + 1):
                if isinstance(self.engine, AsyncEngine):
                    connection = await stack.enter_async_context(self.engine.connect())
                    await connection.run_sync(use, number)
                else:
                    use(stack.enter_context(self.engine.connect()), number)


@pytest.fixture
def driver():
    return "pymysql"


@pytest.fixture
async def shop(driver, engine, request, make_shop, redis_client, monkeypatch):
    for name in ("runner._REPLAY_POLL_SECONDS", "failures.failure_policy._BLOCKED_RETRY_SECONDS"):
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.05)
    # A busy machine must not end a shared transaction early.
    monkeypatch.setattr("zzol_relay.consumers.handler_calls._TIME_SLICE_SECONDS", 60.0)
    if driver == "mysqldb":
        require_mysqlclient()
    plain = request.getfixturevalue("sqlite_engine") if "sqlite" in driver else engine
    url = plain.url.set(drivername=f"{plain.url.get_backend_name()}+{driver}")
    made = create_async_engine(url) if driver in ASYNC_DRIVERS else create_engine(url)
    with ThreadPoolExecutor(4) as pool:
        yield Shop(made, Effects(plain), redis_client, make_shop, pool)
    await made.dispose() if driver in ASYNC_DRIVERS else made.dispose()


def row(number):
    return {"channel": "A", "number": number}


# What a handler does. Each writes ROWS rows, and calls a service that may fail.


async def save(session, number):
    for _ in range(ROWS):
        await session.execute(WRITE, row(number))


async def service(call):
    # Let the first statement reach the database.
    await asyncio.sleep(0)
    call()


async def gather(shop, session, number, call):
    await asyncio.gather(shop.start(save(session, number)), service(call))


async def gather_with_savepoint(shop, session, number, call):
    async def save_nested():
        async with session.begin_nested():
            await save(session, number)

    # SQLite's driver would commit a savepoint that comes before the first write.
    await session.execute(text("UPDATE effect SET number = 0 WHERE id = 0"))
    await asyncio.gather(shop.start(save_nested()), service(call))


async def gather_with_flush(shop, session, number, call):
    session.add_all([Effect(number=number) for _ in range(ROWS)])
    await asyncio.gather(shop.start(session.flush()), service(call))


async def gather_on_connection(shop, session, number, call):
    await asyncio.gather(shop.start(save(await session.connection(), number)), service(call))


async def task_group(shop, session, number, call):
    async with asyncio.TaskGroup() as group:
        group.create_task(save(session, number))
        group.create_task(service(call))


async def forgotten_task(shop, session, number, call):
    shop.start(save(session, number))
    call()


async def wait_for(shop, session, number, call):
    await asyncio.wait_for(save(session, number), MAX_WAIT)
    call()


async def abandoned_stream(shop, session, number, call):
    await save(session, number)
    rows = await session.stream(MANY_ROWS)
    await rows.fetchone()
    call()


async def stream_in_task(shop, session, number, call):
    async def read(rows):
        async for _ in rows:
            pass

    await save(session, number)
    rows = await session.stream(MANY_ROWS)
    await asyncio.gather(shop.start(read(rows)), service(call))


def thread_pool(shop, session, number, call):
    has_begun = threading.Event()

    def save_slowly():
        for _ in range(ROWS):
            has_begun.set()
            session.execute(MANY_ROWS).all()
            session.execute(WRITE, row(number))

    saving = shop.submit(save_slowly)
    has_begun.wait(MAX_WAIT)
    call()
    saving.result()


def two_threads(shop, session, number, call):
    saving = [shop.submit(session.execute, WRITE, row(number)) for _ in range(ROWS)]
    call()
    for each in saving:
        each.result()


def kept_stream(shop, session, number, call):
    with session.execute(MANY_ROWS, execution_options={"stream_results": True}).cursor as cursor:
        next(cursor)
        cursor.arraysize = 3
        assert len(cursor.fetchmany()) == 3
    for _ in range(ROWS):
        session.execute(WRITE, row(number))
    shop.stream = session.execute(MANY_ROWS, execution_options={"yield_per": 10})
    shop.stream.fetchone()
    next(iter(shop.stream.cursor))
    call()


def dropped_stream(shop, session, number, call):
    session.execute(MANY_ROWS, execution_options={"yield_per": 10}).first()
    for _ in range(ROWS):
        session.execute(WRITE, row(number))
    call()


ASYNC_STYLES = [
    gather, gather_with_savepoint, gather_with_flush, gather_on_connection, task_group, forgotten_task, wait_for,
    abandoned_stream, stream_in_task,
]  # fmt: skip
SYNC_STYLES = [thread_pool, two_threads, kept_stream, dropped_stream]


def matrix():
    for drivers, styles in ((ASYNC_DRIVERS, ASYNC_STYLES), (SYNC_DRIVERS, SYNC_STYLES)):
        for each in drivers:
            name = getattr(each, "values", [each])[0]
            for style in styles:
                marks = [*getattr(each, "marks", [])]
                if name not in ("asyncmy", "pymysql"):
                    marks.append(pytest.mark.extended)
                yield pytest.param(name, style, marks=marks, id=f"{name}-{style.__name__}")


@pytest.mark.parametrize("own_transaction", [False, pytest.param(True, marks=pytest.mark.extended)])
@pytest.mark.parametrize(("driver", "style"), list(matrix()))
async def test_effects_commit_once_or_not_at_all(driver, style, own_transaction, shop):
    """Event 2 succeeds, event 4 fails once, and event 6 fails until it's replayed. The others behave well."""

    def service_for(event):
        shop.calls[event.data] += 1
        fails = (event.data == 4 and shop.calls[4] == 1) or (event.data == 6 and not is_fixed)

        def call():
            if fails:
                raise ValueError("the service refuses")

        return call

    def handle(session, event):
        call = service_for(event)
        write(session, event) if event.data % 2 else style(shop, session, event.data, call)

    async def handle_async(session, event):
        call = service_for(event)
        await (session.run_sync(write, event) if event.data % 2 else style(shop, session, event.data, call))

    is_fixed = False
    expected = {1: 1, 2: ROWS, 3: 1, 4: ROWS, 5: 1, 7: 1}
    handler = handle_async if driver in ASYNC_DRIVERS else handle
    letters = lambda: shop.relay.consumer_dead_letters  # noqa: E731
    async with shop.consuming(handler, range(1, 8), own_transaction=own_transaction):
        await shop.done()
        assert Counter(shop.effects.of("A")) == expected
        (error,) = shop.dead_letters()
        assert "the service refuses" in error or "TaskGroup" in error

        for is_fixed in (False, True):  # noqa: B007 (the handler reads it)
            assert await asyncio.to_thread(letters().replay, DeadLetterFilter()) == 1
            await until(lambda: column(shop.effects.engine, "SELECT status FROM zzol_inbox_dead_letter") != ["PENDING"])
        await shop.done()
    assert Counter(shop.effects.of("A")) == expected | {6: ROWS}
    await shop.assert_pool_works()


# The relay never uses a connection that is still in use


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql", "pymysql", SYNC_DRIVERS[1]])
async def test_a_statement_that_does_not_end_costs_only_its_connection(driver, shop, engine):
    blocked = text("SELECT GET_LOCK(DATABASE(), 60)")

    def is_blocked():
        return column(engine, "SELECT 1 FROM information_schema.PROCESSLIST WHERE INFO LIKE 'SELECT GET_LOCK%'")

    def handle(session, event):
        shop.calls[event.data] += 1
        write(session, event)
        if event.data == 2 and shop.calls[2] == 1:
            if driver in ASYNC_DRIVERS:
                shop.start(greenlet_spawn(session.execute, blocked))
                await_only(until(is_blocked))
            else:
                shop.submit(session.execute, blocked)
                wait_until(is_blocked)
            raise ValueError("the service refuses")

    async def handle_async(session, event):
        await session.run_sync(handle, event)

    handler = handle_async if driver in ASYNC_DRIVERS else handle
    with engine.connect() as holder:
        holder.execute(blocked)
        async with shop.consuming(handler, [1, 2, 3], {"database_timeout": 1.0}, max_attempts=1):
            await until(lambda: shop.tasks and shop.tasks[0].done())
            holder.invalidate()
            await shop.done()
    assert shop.tasks[0].exception() is not None
    assert (shop.effects.of("A"), shop.dead_letters()) == ([1, 2, 3], [])
    await shop.assert_pool_works()


# Nothing is written after a handler has ended


def execute_late(relay, session):
    session.execute(WRITE, row(0))


def add_late(relay, session):
    session.add(Effect(number=0))


def change_late(relay, session):
    effect = session.scalars(select(Effect)).first()
    effect.number = 0
    session.flush()


def merge_late(relay, session):
    session.merge(Effect(id=1, number=0))


def delete_late(relay, session):
    session.delete(session.scalars(select(Effect)).first())


def write_late_on_connection(relay, session):
    session.connection().exec_driver_sql("/* no keyword comes first */ DELETE FROM effect")


def write_late_in_savepoint(relay, session):
    with session.begin_nested():
        session.execute(WRITE, row(0))


def record_late(relay, session):
    relay.record(session, "orders:B", "late")


def record_several_late(relay, session):
    relay.record_all(session, [order("B", 1), order("B", 2)])


LATE_WRITES = [
    execute_late, add_late, change_late, merge_late, delete_late, write_late_on_connection, write_late_in_savepoint,
    record_late, record_several_late,
]  # fmt: skip


@pytest.mark.parametrize("driver", ["pymysql", "asyncmy", "pysqlite", "aiosqlite"])
async def test_a_kept_session_reads_but_writes_only_in_an_explicit_transaction(driver, shop, caplog):
    kept = []

    def handle(session, event):
        events.listen(session, "before_commit", lambda session: None)
        kept.append(session)
        write(session, event)

    async def handle_async(session, event):
        await session.run_sync(handle, event)

    def use_later():
        (session,) = kept
        for late_write in LATE_WRITES:
            with pytest.raises(RelayError, match=r"has ended.*session of its own"):
                late_write(shop.relay, session)
            assert session.scalar(COUNT) == 1
            session.close()
        for number in (2, 3):
            with session.begin():
                session.add(Effect(number=number))

    async with shop.consuming(handle_async if driver in ASYNC_DRIVERS else handle, [1]):
        await shop.done()
        await greenlet_spawn(use_later)
    assert shop.effects.of("A") == [1, 2, 3]
    assert column(shop.effects.engine, "SELECT COUNT(*) FROM zzol_outbox_event") == [0]
    assert caplog.text.count(REFUSED) == 1
    await shop.assert_pool_works()


@ON_ONE_DATABASE
@pytest.mark.extended
async def test_a_late_read_leaves_no_read_only_connection_on_a_server_that_chains(shop, engine, make_engine):
    shop.engine = make_engine(engine.url, connect_args={"init_command": "SET completion_type = 'CHAIN'"})
    kept = []
    await shop.consume(lambda session, event: kept.append(session), [1])
    with kept[0] as session:
        assert session.scalar(COUNT) == 0
    await shop.assert_pool_works()


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
async def test_a_late_stream_returns_its_connection(driver, shop):
    kept = []

    async def handle(session, event):
        kept.append(session)

    await shop.consume(handle, [1])
    rows = await kept[0].stream(MANY_ROWS)
    assert len(await rows.all()) == 10_000
    assert shop.engine.pool.checkedout() == 0


@ON_ONE_DATABASE
async def test_an_event_that_is_written_through_an_earlier_session_is_a_dead_letter(shop):
    kept = {}
    await shop.consume(
        lambda session, event: write(kept.setdefault("session", session), event), [1, 2], own_transaction=True
    )
    assert shop.effects.of("A") == [1]
    assert ["has ended" in error for error in shop.dead_letters()] == [True]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy"])
async def test_a_handler_cannot_write_through_the_session_of_one_that_is_still_running(driver, shop, redis_client):
    kept = {}
    is_trying = asyncio.Event()

    async def handle(session, event):
        first = kept.setdefault("session", session)
        if event.key == "B":
            kept["read"] = await first.scalar(COUNT)
            try:
                await first.execute(WRITE, row(1))
            finally:
                is_trying.set()
        elif first is session:
            add_numbers(redis_client, "B", [1])
            await is_trying.wait()

    relay = shop.make(on=shop.engine, consumer_concurrency=2)
    relay.consumer("billing", stream="orders", max_attempts=1)(handle)
    add_numbers(redis_client, "A", [1])
    async with relay:
        await is_trying.wait()
        await shop.done()
    assert (shop.effects.count(), kept["read"]) == (0, 0)
    assert ["has ended" in error for error in shop.dead_letters()] == [True]


@ON_ONE_DATABASE
async def test_a_change_to_an_object_of_an_earlier_session_is_a_dead_letter(shop, engine):
    kept = {}

    def handle(session, event):
        kept.setdefault("session", session).get(Effect, 1).number += 1

    execute(engine, "INSERT INTO effect VALUES (1, 'A', 0)")
    await shop.consume(handle, [1, 2], own_transaction=True)
    kept["session"].close()
    assert shop.effects.of("A") == [1]
    assert ["has ended" in error for error in shop.dead_letters()] == [True]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy"])
@pytest.mark.parametrize("listener_fails", [False, True])
async def test_a_handlers_task_may_run_until_its_listeners_have_ended(driver, listener_fails, shop):
    async def handle(session, event):
        is_committing = asyncio.Event()

        async def save_later():
            await is_committing.wait()
            await save(session, 1)

        def listener(session):
            is_committing.set()
            await_only(service(lambda: 1 / 0) if listener_fails else saving)

        saving = shop.start(save_later())
        events.listen(session.sync_session, "before_commit", listener)

    await shop.consume(handle, [1])
    assert shop.effects.count() == (0 if listener_fails else ROWS)
    assert ["ZeroDivisionError" in error for error in shop.dead_letters()] == [True] * listener_fails
    await shop.assert_pool_works()


@ON_ONE_DATABASE
async def test_an_error_that_prints_a_changed_object_keeps_its_message(shop, engine):
    class NoFundsError(Exception):
        def __str__(self):
            return f"account {self.args[0].channel} has no funds"

    def handle(session, event):
        account = session.get(Effect, 1)
        account.number -= 5
        raise NoFundsError(account)

    execute(engine, "INSERT INTO effect VALUES (1, 'ann', 0)")
    await shop.consume(handle, [1])
    assert ["account ann has no funds" in error for error in shop.dead_letters()] == [True]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy"])
async def test_a_timeout_of_another_task_in_the_group_uses_an_attempt(driver, shop):
    async def handle(session, event):
        async with asyncio.TaskGroup() as group:
            group.create_task(session.execute(text("DO SLEEP(0.05)")))
            group.create_task(asyncio.wait_for(asyncio.Event().wait(), 0))

    await shop.consume(handle, [1])
    assert len(shop.dead_letters()) == 1


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy", "aiomysql"])
@pytest.mark.parametrize("moment", ["during the next handler", "before the commit"])
@pytest.mark.parametrize("statement", [COUNT, WRITE, text(f"{WRITE} RETURNING id")], ids=["read", "write", "both"])
async def test_a_task_that_wakes_up_while_its_batch_is_open(driver, moment, statement, shop, caplog):
    wake_up = asyncio.Event()

    async def use_later(session):
        await wake_up.wait()
        return await session.execute(statement, row(0))

    @events.listens_for(shop.engine.sync_engine, "before_cursor_execute")
    def wake_up_before_commit(connection, cursor, sql, *rest):
        if sql.startswith("INSERT INTO zzol_inbox_event"):
            wake_up.set()

    async def handle(session, event):
        shop.calls[event.data] += 1
        await session.run_sync(write, event)
        if event.data == 1:
            wake_up.clear()
            shop.start(use_later(session))
        elif moment == "during the next handler":
            wake_up.set()
            await asyncio.wait(shop.tasks)

    await shop.consume(handle, [1, 2], max_attempts=1)
    assert (shop.effects.of("A"), shop.dead_letters()) == ([1, 2], [])
    if statement is COUNT:
        assert (shop.tasks[0].result().scalar(), shop.calls) == (2, {1: 1, 2: 1})
    else:
        assert isinstance(shop.tasks[-1].exception(), RelayError)
        assert REFUSED in caplog.text
    assert shop.engine.pool.checkedout() == 0


@ON_ONE_DATABASE
@pytest.mark.filterwarnings("ignore:Previous unbuffered result")
@pytest.mark.parametrize("driver", ["aiomysql"])
async def test_a_late_read_does_not_cut_short_the_next_handlers_stream(driver, shop):
    wake_up = asyncio.Event()

    async def read_later(session):
        await wake_up.wait()
        await session.execute(COUNT)

    async def handle(session, event):
        if event.data == 1:
            shop.start(read_later(session))
            return
        rows = await session.stream(MANY_ROWS)
        wake_up.set()
        await asyncio.wait(shop.tasks)
        await session.execute(WRITE, row(len(await rows.all())))

    await shop.consume(handle, [1, 2])
    assert shop.effects.of("A") == [10_000]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy"])
@pytest.mark.parametrize("first_fed", [1, 2])
async def test_later_handlers_may_feed_a_task_that_an_earlier_one_started(driver, first_fed, shop):
    work = asyncio.Queue()
    writers = []

    async def write_all():
        while True:
            session, event, written = await work.get()
            await session.run_sync(write, event)
            written.set()

    async def handle(session, event):
        shop.calls[event.data] += 1
        if not writers:
            writers.append(asyncio.create_task(write_all()))
        if event.data >= first_fed:
            written = asyncio.Event()
            work.put_nowait((session, event, written))
            await written.wait()

    await shop.consume(handle, [1, 2, 3, 4], max_attempts=1)
    writers[0].cancel()
    assert (shop.effects.of("A"), shop.dead_letters()) == (list(range(first_fed, 5)), [])
    if first_fed == 1:
        assert set(shop.calls.values()) == {1}


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["pymysql", "asyncmy"])
@pytest.mark.parametrize("name", ["before_commit", "before_flush"])
async def test_a_listener_may_hand_the_session_to_a_task_or_thread(driver, name, shop):
    def listener(session, *rest):
        if driver in ASYNC_DRIVERS:
            await_only(shop.start(greenlet_spawn(session.execute, WRITE, row(2))))
        else:
            shop.submit(session.execute, WRITE, row(2)).result()

    def handle(session, event):
        events.listen(session, name, listener, once=True)
        session.add(Effect(number=1))

    async def handle_async(session, event):
        await session.run_sync(handle, event)

    await shop.consume(handle_async if driver in ASYNC_DRIVERS else handle, [1])
    assert sorted(shop.effects.of("A")) == [1, 2]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", SYNC_DRIVERS)
async def test_a_late_read_returns_its_connection(driver, shop):
    kept = []
    await shop.consume(lambda session, event: kept.append(session) or write(session, event), [1])
    rows, effects = kept[0].execute(MANY_ROWS), kept[0].scalars(select(Effect))
    assert shop.engine.pool.checkedout() == 0
    assert (len(rows.all()), effects.one().number) == (10_000, 1)


# A failed attempt leaves nothing behind


class Guild(Base):
    __tablename__ = "guild"
    id: Mapped[int] = mapped_column(primary_key=True)
    members = relationship("Player", back_populates="guild")


class Player(Base):
    __tablename__ = "player"
    id: Mapped[int] = mapped_column(primary_key=True)
    guild_id = mapped_column(ForeignKey("guild.id"))
    guild = relationship(Guild, back_populates="members")


@ON_ONE_DATABASE
async def test_a_kept_object_forgets_what_a_backref_has_queued(shop, engine):
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all([Guild(id=1), Player(id=1)])
        session.commit()
        guild, player = session.get(Guild, 1), session.get(Player, 1)

    def handle(session, event):
        session.add_all([guild, player])
        if event.data == 1:
            player.guild = guild
            raise ValueError("not allowed")

    await shop.consume(handle, [1, 2], max_attempts=1, own_transaction=None)
    assert column(engine, "SELECT guild_id FROM player") == [None]


def add_ten(session, kept):
    session.add(kept[0])
    kept[0].number += 10


def add_ten_in_bulk(session, kept):
    session.add(kept[0])
    session.execute(update(Effect).where(Effect.id == 100).values(number=kept[0].number + 10))


def insert_kept(session, kept):
    session.add(kept[kept["event"]])


def delete_kept(session, kept):
    session.delete(kept[-kept["event"]])


def renumber_kept(session, kept):
    session.add(kept[0])
    kept[0].id += 1
    kept[0].number += 10


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("how", ["raises", "fails to flush", "alone"])
@pytest.mark.parametrize("change", [add_ten, add_ten_in_bulk, insert_kept, delete_kept, renumber_kept])
async def test_a_kept_object_forgets_a_failed_attempt(change, how, shop, engine):
    with Session(engine, expire_on_commit=False) as session, session.begin():
        kept = {-number: Effect(id=50 + number, number=-10) for number in (1, 2, 3)}
        kept[0] = Effect(id=100, number=0)
        session.add_all(kept.values())
    kept |= {number: Effect(number=10) for number in (1, 2, 3)}

    def handle(session, event):
        shop.calls[event.data] += 1
        kept["event"] = event.data
        change(session, kept)
        session.flush()
        if event.data == 2 and shop.calls[2] == 1:
            if how == "fails to flush":
                session.add(Effect(id=53, number=0))
                session.flush()
            raise ValueError("the service refuses")

    await shop.consume(handle, [1, 2, 3], own_transaction=how == "alone")
    assert (sum(shop.effects.of("A")), shop.dead_letters()) == (0, [])


@ON_ONE_DATABASE
async def test_a_kept_object_that_the_failed_handler_only_read_stays_loaded(shop):
    kept = {}

    def handle(session, event):
        if event.data == 1:
            session.add(kept.setdefault("inserted", Effect(id=1, number=5)))
            return
        kept["read"] = session.merge(kept["inserted"])
        raise ValueError("the service refuses")

    await shop.consume(handle, [1, 2], max_attempts=1)
    assert (kept["read"].number, inspect(kept["inserted"]).detached) == (5, True)


@ON_ONE_DATABASE
async def test_a_failed_handlers_callbacks_do_not_run_with_its_batch(shop):
    committed = []

    def handle(session, event):
        if event.data == 2:
            call_at_end(session, committed.append)
            raise ValueError("the service refuses")

    await shop.consume(handle, [1, 2], max_attempts=1)
    assert committed == []


@ON_ONE_DATABASE
async def test_the_transaction_object_refuses_to_commit(shop):
    def handle(session, event):
        write(session, event)
        session.get_transaction().commit()

    await shop.consume(handle, [1])
    assert shop.effects.count() == 0
    assert ["must not commit" in error for error in shop.dead_letters()] == [True]


# A handler's own failure is not an outage


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.parametrize("driver", ["asyncmy"])
async def test_a_canceled_statement_that_keeps_its_locks_still_ends_in_a_dead_letter(driver, shop, engine):
    async def handle(session, event):
        async with asyncio.TaskGroup() as group:
            group.create_task(session.execute(text("UPDATE effect SET number = 1")))
            group.create_task(service(lambda: 1 / 0))

    execute(engine, "INSERT INTO effect (id) VALUES (1)")
    with engine.connect() as holder:
        holder.execute(text("UPDATE effect SET number = 0"))
        async with shop.consuming(handle, [1], max_attempts=1):
            await until(lambda: shop.relay.facts.of(ConsumerFailed))
            holder.rollback()
            await shop.done()
    (error,) = shop.dead_letters()
    assert "ZeroDivisionError" in error


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", ["asyncmy"])
@pytest.mark.parametrize("reaction", ["raises", "wraps", "ignores", "goes on", "in a group"])
async def test_a_handlers_own_timeout_uses_no_attempt_and_is_listed_with_its_cause(driver, reaction, shop, engine):
    is_slow = True

    async def handle_in_group(session, event):
        async with asyncio.TaskGroup() as group:
            group.create_task(handle(session, event))

    async def handle(session, event):
        await session.run_sync(write, event)
        try:
            async with asyncio.timeout(0.01 if is_slow else None):
                await session.execute(text("DO SLEEP(:seconds)"), {"seconds": 0.1 if is_slow else 0})
        except TimeoutError as error:
            if reaction in ("raises", "in a group"):
                raise
            if reaction == "wraps":
                raise ValueError("too slow") from error
        if reaction == "goes on":
            await session.execute(COUNT)

    async with shop.consuming(handle_in_group if reaction == "in a group" else handle, [1], max_attempts=1):
        await until(lambda: column(engine, "SELECT 1 FROM zzol_relay_failure WHERE attempts > 1"))
        (error,) = column(engine, "SELECT last_error FROM zzol_relay_failure")
        is_slow = False
        await shop.done()
    assert "canceled one of its statements" in error
    assert "timeout=" in error
    assert (shop.effects.of("A"), shop.dead_letters()) == ([1], [])


# The relay's statements ignore the handler's execution options


@ON_ONE_DATABASE
@pytest.mark.parametrize("has_listener", [False, True])
async def test_only_the_handler_follows_its_schema_map(has_listener, shop, engine):
    tenant = f"{engine.url.database}_acme"
    effects = Table("effect", MetaData(), Column("channel", String(32)), Column("number", Integer))

    def handle(session, event):
        shop.calls[event.data] += 1
        session.connection().execution_options(schema_translate_map={None: tenant}, yield_per=1)
        if has_listener:
            events.listen(session, "before_commit", lambda session: None)
        session.execute(effects.insert(), row(event.data))
        session.add(Effect(number=-event.data))
        shop.relay.record(session, "orders", "order.booked", 0) if event.data == 1 else None

    execute(engine, f"CREATE DATABASE {tenant}")
    try:
        execute(engine, f"CREATE TABLE {tenant}.effect LIKE effect")
        await shop.consume(handle, [1, 2], types=["order.paid"])
        assert column(engine, f"SELECT number FROM {tenant}.effect ORDER BY number") == [-2, -1, 1, 2]
    finally:
        execute(engine, f"DROP DATABASE {tenant}")
    assert (shop.effects.count(), shop.calls) == (0, {1: 1, 2: 1})


@ON_ONE_DATABASE
async def test_a_listener_sees_no_trace_of_the_handlers_option_on_the_relays_statements(shop):
    tags = {}

    @events.listens_for(shop.engine, "before_cursor_execute")
    def note_tag(connection, cursor, sql, parameters, context, many):
        tags[sql.partition(" (")[0]] = context.execution_options.get("tag", "none")

    def handle(session, event):
        session.connection().execution_options(tag="billing")
        write(session, event)

    await shop.consume(handle, [1])
    assert (tags["INSERT INTO effect"], tags["INSERT INTO zzol_inbox_event"]) == ("billing", "none")
