"""A handler that hangs is cancelled, and only its event pays. One that blocks the event loop gets a warning."""

import asyncio
import dataclasses
import math
import time
from contextlib import suppress

import pytest
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.util import await_only, greenlet_spawn

from tests.support.consumers import FAST, ORDERS, WRITE, add_numbers, group_is_done, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import until
from zzol_relay import ConfigurationError, RetryLater
from zzol_relay.consumers import timeouts
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.sql.server_sessions import identify_session, kill_session
from zzol_relay.consumers.targets import Handler
from zzol_relay.testing import run_consumers

ERRORS = "SELECT last_error FROM zzol_inbox_dead_letter"
LOCKED_ROW = text("INSERT INTO effect (id) VALUES (1000)")


class Base(DeclarativeBase):
    pass


class Effect(Base):
    __tablename__ = "effect"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
async def async_engine(request, engine):
    driver = getattr(request, "param", "asyncmy")
    made = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"), pool_size=2, max_overflow=0)
    yield made
    await made.dispose()


@pytest.fixture
def declare(engine, async_engine, make_relay, effects, monkeypatch):
    """``declare(hang)``: a relay whose handler calls ``hang`` for the event 2. Another transaction holds a row."""
    monkeypatch.setattr(timeouts, "_CANCEL_AGAIN_SECONDS", 0.2)
    for name in ("runner._REPLAY_POLL_SECONDS", "failures.failure_policy._BLOCKED_RETRY_SECONDS"):
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.05)
    hanging = set()
    expire = timeouts.RepeatedCancel._cancel

    def expire_only_a_hang(self, on_expiry):
        """On a slow machine, the healthy events would time out too."""
        if self._task in hanging or self.has_expired:
            hanging.discard(self._task)
            expire(self, on_expiry)
        else:
            self.start(0.1, on_expiry)

    monkeypatch.setattr(timeouts.RepeatedCancel, "_cancel", expire_only_a_hang)

    def make(hang, **settings):
        relay = make_relay(async_engine, [ORDERS], start=False, **FAST | {"consumer_lease": 30.0} | settings)
        calls = []

        @relay.consumer("billing", stream="orders", timeout=0.1, max_attempts=2)
        async def handler(session, event):
            calls.append((event.data, event.deliveries))
            await session.execute(WRITE, {"channel": event.key, "number": event.data})
            if event.data == 2:
                hanging.add(asyncio.current_task())
                await hang(session)

        return relay, calls

    with engine.connect() as holder:
        holder.execute(LOCKED_ROW)
        yield make


async def waits(session, event=None):
    await asyncio.Event().wait()


async def queries(session):
    await session.execute(LOCKED_ROW)


async def flushes(session):
    session.add(Effect(id=1000))


async def queries_in_savepoint(session):
    async with session.begin_nested():
        await queries(session)


async def shields(session):
    await asyncio.shield(queries(session))


async def swallows(session):
    for _ in range(2):
        with suppress(asyncio.CancelledError):
            await waits(session)


async def asks_to_wait(session):
    try:
        await waits(session)
    finally:
        raise RetryLater("the service is down", after=3600)


async def flushes_in_commit(session):
    events.listen(session.sync_session, "before_commit", lambda session: None)
    await flushes(session)


async def flushes_in_open_savepoint(session):
    await session.begin_nested()
    await flushes_in_commit(session)


async def swallows_in_commit(session):
    events.listen(session.sync_session, "before_commit", lambda session: await_only(swallows(session)))


IN_HANDLER = [waits, queries, flushes, queries_in_savepoint, shields, swallows, asks_to_wait]
IN_COMMIT = [flushes_in_commit, flushes_in_open_savepoint, swallows_in_commit]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("hang", IN_HANDLER + IN_COMMIT)
async def test_only_the_event_that_hangs_loses_attempts(declare, hang, engine, redis_client, effects, caplog):
    relay, calls = declare(hang)
    add_numbers(redis_client, "A", [1, 2, 3])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    assert calls == [(1, 1), (2, 1), (2, 2), (3, 1)]
    assert effects.of("A") == [1, 3]
    (error,) = column(engine, ERRORS)
    assert error.startswith("HandlerTimeoutError: the handler exceeded its timeout of 0.1 s, and was cancelled; if")
    assert "unavailable" not in caplog.text


@ON_ONE_DATABASE
async def test_a_listener_sees_the_changes_and_the_commit_has_no_timeout(declare, redis_client, engine, monkeypatch):
    seen = []
    cancel = timeouts.RepeatedCancel._cancel

    def commit_slowly(connection):
        monkeypatch.setattr(timeouts.RepeatedCancel, "_cancel", cancel)
        await_only(asyncio.sleep(0.3))

    async def listens(session):
        events.listen(session.sync_session, "before_commit", lambda session: seen.extend(session.new))
        events.listen((await session.connection()).sync_connection, "commit", commit_slowly)
        session.add(Effect(id=500))

    def postpone(self, on_expiry):
        self._timer = asyncio.get_running_loop().call_later(0.05, lambda: self._cancel(on_expiry))

    relay, calls = declare(listens)
    monkeypatch.setattr(timeouts.RepeatedCancel, "_cancel", postpone)
    add_numbers(redis_client, "A", [2])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    assert (calls, [row.id for row in seen]) == ([(2, 1)], [500])
    assert column(engine, "SELECT id FROM effect WHERE id = 500") == [500]


@pytest.mark.parametrize("async_engine", ["asyncmy", "aiomysql"], indirect=True)
async def test_the_kill_needs_no_connection_of_the_pool(async_engine):
    logins = []
    async with async_engine.connect() as hung, async_engine.connect() as request:
        session = await hung.run_sync(identify_session)
        events.listen(async_engine.sync_engine, "do_connect", lambda *_: logins.append("do_connect"))
        events.listen(async_engine.sync_engine, "connect", lambda *_: logins.append("connect"))
        await greenlet_spawn(kill_session, session)
        assert session.id not in (await request.scalars(text("SELECT ID FROM information_schema.PROCESSLIST"))).all()
        await hung.invalidate()
    assert logins == ["do_connect", "connect"]


@ON_ONE_DATABASE
async def test_the_kill_uses_the_pool_if_the_server_refuses_a_login(async_engine):
    async with async_engine.connect() as hung:
        session = await hung.run_sync(identify_session)
        await (await async_engine.connect()).close()

        @events.listens_for(async_engine.sync_engine, "do_connect")
        def refuse(dialect, *_):
            raise dialect.loaded_dbapi.OperationalError(1040, "Too many connections")

        await greenlet_spawn(kill_session, session)
        with pytest.raises(DBAPIError):
            await hung.execute(text("SELECT 1"))


@pytest.mark.extended
@pytest.mark.parametrize("async_engine", ["asyncmy", "aiomysql"], indirect=True)
@pytest.mark.parametrize("value", [b"\xf7\xff", "\N{GAME DIE}"], ids=["bytes", "emoji"])
async def test_the_kill_works_whatever_the_running_statements_contain(engine, async_engine, value):
    name = engine.url.database
    async with async_engine.connect() as hung:
        await hung.execute(text("SELECT GET_LOCK(:name, 0)"), {"name": name})
        with engine.connect() as request:
            waits = text("SELECT :value = '', GET_LOCK(CONCAT(:name, 'began'), 0), GET_LOCK(:name, 30)")
            waiting = asyncio.create_task(
                asyncio.to_thread(lambda: request.execute(waits, {"name": name, "value": value}).one())
            )
            await until(lambda: column(engine, f"SELECT IS_USED_LOCK('{name}began')") != [None])
            try:
                await greenlet_spawn(kill_session, await hung.run_sync(identify_session))
                assert (await waiting)[-1] == 1
            finally:
                await hung.invalidate()
                await waiting


@pytest.mark.extended
@pytest.mark.parametrize("async_engine", ["asyncmy", "aiomysql"], indirect=True)
async def test_a_replay_that_times_out_in_a_query_is_a_dead_letter_again(declare, engine, redis_client, effects):
    relay, _ = declare(queries)
    add_numbers(redis_client, "A", [2])
    async with relay:
        await until(lambda: group_is_done(redis_client))
    relay, calls = declare(queries)
    relay.consumer_dead_letters.replay(column(engine, "SELECT id FROM zzol_inbox_dead_letter"))
    with pytest.raises(AssertionError, match="has failed: HandlerTimeoutError"):
        await run_consumers(relay, timeout=40)
    assert (len(calls), effects.all()) == (1, [])


@ON_ONE_DATABASE
async def test_a_handlers_own_timeout_error_stays_what_it_is(async_engine):
    async with async_engine.connect() as connection:

        def handle(connection):
            with timeouts.HandlerTimeout("billing", 3600).enforce(connection):
                raise TimeoutError("of the bank")

        with pytest.raises(TimeoutError, match="of the bank"):
            await connection.run_sync(handle)
        assert not connection.invalidated


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_a_stop_ends_a_handler_that_cleans_up_after_its_timeout(declare, redis_client, effects, monkeypatch):
    monkeypatch.setattr(timeouts, "_CANCEL_AGAIN_SECONDS", 3600)
    cancelled = asyncio.Event()

    async def cleans_up(session):
        try:
            await queries(session)
        finally:
            cancelled.set()
            await waits(session)

    relay, calls = declare(cleans_up, shutdown_timeout=1.0)
    add_numbers(redis_client, "A", [2])
    async with relay:
        await until(cancelled.is_set)
    assert (calls, effects.all(), relay.retries.list()) == ([(2, 1)], [], [])


@pytest.mark.parametrize("difference", [{"address": "elsewhere:1"}, {"seen_at": -1e9}])
async def test_another_session_with_the_same_id_is_not_killed(async_engine, difference):
    async with async_engine.connect() as connection:
        session = await connection.run_sync(identify_session)
        await greenlet_spawn(kill_session, dataclasses.replace(session, **difference))
        assert await connection.scalar(text("SELECT CONNECTION_ID()")) == session.id


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"handler": write, "timeout": 5}, "cannot interrupt a thread"),
        ({"timeout": 5, "linger": 0.1}, "with a timeout each event has its own"),
        *(({"timeout": bad}, "timeout, in seconds") for bad in (0, -1, math.nan, math.inf, True, "soon")),
    ],
)
def test_a_timeout_that_cannot_work_is_refused(options, message):
    with pytest.raises(ConfigurationError, match=message):
        Consumer(name="billing", stream=ORDERS, target=Handler(options.pop("handler", waits)), **options)


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize("seconds", [1.2, 0.3])
async def test_the_warning_names_a_blocked_event_loop(async_engine, make_relay, redis_client, caplog, seconds):
    relay = make_relay(async_engine, [ORDERS], start=False, **FAST, consumer_lease=1.0)

    def has_warned():
        return "the event loop was blocked" in caplog.text

    @relay.consumer("billing", stream="orders")
    async def handler(session, event):
        while not has_warned():
            time.sleep(seconds)
            await asyncio.sleep(0)

    add_numbers(redis_client, "A", [1])
    async with relay:
        await until(has_warned)
    assert "consumer=billing stream_key=zzol:{orders:0} blocked_seconds=" in caplog.text
