"""``record_at_commit()``: checked at once, written last and in sorted order, and dropped by every kind of rollback."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, object_session, scoped_session, sessionmaker

from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.streams import outbox_rows, values
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import Event, InvalidEventError, RecordingError, SequenceError, Settings, Stream, UnknownStreamError
from zzol_relay.migrations import migrate
from zzol_relay.testing import publish_uncommitted_for_tests, recorded_events

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.newest]


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "shop_order"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int] = mapped_column(default=0)


@pytest.fixture
def relay(engine, make_relay):
    Base.metadata.create_all(engine)
    execute(engine, "INSERT INTO shop_order VALUES (1, 0), (2, 0)")
    # Without a poller, only a commit can publish an event.
    return make_relay(engine, worker=False, commit_wait=9, poller_delay=10)


def rows(engine):
    assert column(engine, "SELECT id FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL") == []
    return outbox_rows(engine, "channel, sequence, event_type")


@ON_MARIADB_11_TOO
def test_a_listener_does_not_deadlock_with_the_rows_of_the_application(relay, engine):
    """One transaction saves orders 1 and 2, and another only order 2. With ``record()``, one gets error 1213."""
    # At REPEATABLE READ, MariaDB 11 would refuse the second change of order 2, with or without events.
    sessions = sessionmaker(engine.execution_options(isolation_level="READ COMMITTED"))
    has_recorded = threading.Event()
    has_order_2 = threading.Event()

    @event.listens_for(sessions, "after_flush")
    def changed(session, context):
        for order in session.dirty:
            if order.total == 7:
                has_order_2.set()
            relay.record_at_commit(session, "room:orders", f"saved{order.id}")

    def both():
        with sessions.begin() as session:
            session.get(Order, 1).total = 1
            session.flush()
            has_recorded.set()
            assert has_order_2.wait(MAX_WAIT)
            session.execute(text("UPDATE shop_order SET total = 1 WHERE id = 2"))

    with ThreadPoolExecutor() as threads:
        first = threads.submit(both)
        assert has_recorded.wait(MAX_WAIT)
        with sessions.begin() as session:
            # The commit flushes this, so the listener is called after the Session's before_commit.
            session.get(Order, 2).total = 7
        first.result()
    assert rows(engine) == [("room:orders", 1, "saved2"), ("room:orders", 2, "saved1")]


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["session", "scoped", "core", "sqlite"])
@ON_ONE_DATABASE
def test_the_events_come_last_sorted_by_channel_and_without_those_rolled_back(
    relay, engine, make_relay, request, kind, redis_client
):
    if kind == "sqlite":
        engine = request.getfixturevalue("sqlite_engine")
        relay = make_relay(engine, worker=False, commit_wait=9, poller_delay=10)

    def work(target):
        data = ["then"]
        given = relay.record_at_commit(target, "room:B", "b", data)
        data.append("later")
        assert (given.sequence, given.event_id is None) == (None, False)
        with suppress(ValueError), target.begin_nested():
            with target.begin_nested():
                relay.record_at_commit(target, "room:A", "nested")
            raise ValueError
        target.execute(text("SAVEPOINT plain"))
        undone = relay.record_at_commit(target, "room:A", "plain")
        target.execute(text("ROLLBACK TO SAVEPOINT plain"))
        with target.begin_nested():
            relay.record_at_commit(target, "room:A", "a2", 2)
        relay.record_at_commit(target, Event("room:A", "a3", 3, event_id=undone.event_id))
        assert relay.cancel(target, relay.record_at_commit(target, "room:A", "cancelled").event_id)
        relay.record(target, "room:A", "a1", 1)

    if kind == "core":
        with relay.begin(engine) as connection:
            work(connection)
    else:
        session = scoped_session(sessionmaker(engine)) if kind == "scoped" else Session(engine)
        relay.record_at_commit(session, "room:A", "rolled.back")
        session.rollback()
        work(session)
        session.commit()
        session.close()
    assert rows(engine) == [("room:A", 1, "a1"), ("room:A", 2, "a2"), ("room:A", 3, "a3"), ("room:B", 1, "b")]
    assert values(redis_client) == [1, 2, 3, ["then"]]


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_an_async_session(relay, engine, database_url, redis_client):
    async_engine = create_async_engine(database_url.replace("pymysql", "asyncmy"))
    async with AsyncSession(async_engine) as session, session.begin():
        await session.run_sync(relay.record_at_commit, "room:A", "kept", 1)
        savepoint = await session.begin_nested()
        await session.run_sync(relay.record_at_commit, "room:A", "undone", 2)
        await savepoint.rollback()
    await async_engine.dispose()
    assert rows(engine) == [("room:A", 1, "kept")]
    assert values(redis_client) == [1]


@pytest.mark.extended
def test_a_caught_deadlock_drops_the_events_before_it(relay, engine):
    meet = threading.Barrier(2, timeout=MAX_WAIT).wait

    def transact(first, second):
        with Session(engine) as session, session.begin():
            relay.record_at_commit(session, "room:A", "first")
            session.execute(text(f"UPDATE shop_order SET total = 1 WHERE id = {first}"))
            meet()
            try:
                session.execute(text(f"UPDATE shop_order SET total = 1 WHERE id = {second}"))
            except OperationalError:
                relay.record_at_commit(session, "room:B", "afterwards")

    with ThreadPoolExecutor() as threads:
        list(threads.map(transact, (1, 2), (2, 1)))
    assert sorted(rows(engine)) == [("room:A", 1, "first"), ("room:B", 1, "afterwards")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_wrong_event_is_refused_at_once_and_the_transaction_goes_on(relay, engine):
    with Session(engine) as session, session.begin():
        old = relay.record(session, "room:A", "old")
    with Session(engine) as session, session.begin():
        waits = relay.record_at_commit(session, "room:A", "waits")
        for error, wrong in [
            (InvalidEventError, Event("room:A", "t", float("nan"))),
            (InvalidEventError, Event("room:A", "t", sequence=9)),
            (InvalidEventError, Event("room:A", "t", event_id=old.event_id)),
            (InvalidEventError, Event("room:A", "t", event_id=waits.event_id)),
            (UnknownStreamError, Event("other:A", "t")),
        ]:
            with pytest.raises(error):
                relay.record_at_commit(session, wrong)
        with pytest.raises(InvalidEventError, match="recorded once"):
            relay.record(session, Event("room:A", "t", event_id=waits.event_id))
    assert rows(engine) == [("room:A", 1, "old"), ("room:A", 2, "waits")]
    with engine.begin() as connection, pytest.raises(RecordingError, match=r"relay\.begin"):
        relay.record_at_commit(connection, "room:A", "t")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_error_at_the_commit_saves_nothing_also_for_the_next_user_of_the_connection(relay, engine):
    with Session(engine) as session, session.begin():
        relay.record(session, "room:A", "old")
    execute(engine, "DELETE FROM zzol_outbox_channel")
    one_connection = create_engine(engine.url, pool_size=1, max_overflow=0)
    with pytest.raises(SequenceError), Session(one_connection) as session:
        session.add(Order(id=3))
        relay.record_at_commit(session, "room:A", "new")
        session.commit()
    execute(one_connection, "SELECT 1")
    one_connection.dispose()
    assert column(engine, "SELECT id FROM shop_order") == [1, 2]
    assert rows(engine) == [("room:A", 1, "old")]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("is_first", [True, False], ids=["poller", "session"])
def test_a_commit_in_sql_neither_loses_nor_repeats_the_event(relay, engine, redis_client, is_first):
    with Session(engine) as session, session.begin():
        relay.record_at_commit(session, "room:A", "t", 1)
        session.execute(text("COMMIT"))
        # The snapshot keeps showing the row that waits.
        session.execute(text("SELECT COUNT(*) FROM zzol_outbox_scheduled"))
        if is_first:
            relay.run_once()
    relay.run_once()
    assert rows(engine) == [("room:A", 1, "t")]
    assert values(redis_client) == [1]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
def test_the_helpers_see_it_although_a_fixture_rolls_back(relay, engine, redis_client, mode):
    with engine.connect() as outside, recorded_events(relay) as events, publish_uncommitted_for_tests(relay):
        outside.begin()
        with Session(bind=outside, join_transaction_mode=mode) as session:
            relay.record_at_commit(session, "room:A", "last", 2)
            relay.record(session, "room:A", "first", 1)
            with suppress(ValueError), session.begin_nested():
                relay.record_at_commit(session, "room:A", "undone")
                raise ValueError
            assert events.committed == []
            session.commit()
    assert [(each.type, each.sequence) for each in events.committed] == [("last", 2), ("first", 1)]
    assert events.uncommitted.types == ["undone"]
    assert values(redis_client) == [1, 2]
    assert rows(engine) == []


@pytest.mark.extended
@ON_ONE_DATABASE
async def test_only_the_attempt_of_a_handler_that_succeeds_records(engine, make_relay):
    relay = make_relay(engine, [Stream(name="room", groups=True)], start=False)
    attempts = []

    @relay.consumer("echo", stream="room", types=["said"])
    def echo(session, said):
        relay.record_at_commit(session, "room:echo", "echoed")
        attempts.append(said.data)
        if attempts == [1, 2]:
            raise ValueError("the first attempt of the second event fails")

    with relay.begin(engine) as connection:
        relay.record_all(connection, [Event("room:A", "said", number) for number in (1, 2)])
    async with relay:
        await until(lambda: len(column(engine, "SELECT 1 FROM zzol_inbox_event")) == 2)
    assert attempts == [1, 2, 2]
    assert rows(engine)[2:] == [("room:echo", 1, "echoed"), ("room:echo", 2, "echoed")]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("twophase", [False, True])
def test_a_listener_of_a_mapper(relay, engine, twophase):
    def inserted(mapper, connection, order):
        relay.record_at_commit(object_session(order), "room:A", "ordered")

    event.listen(Order, "after_insert", inserted)
    try:
        with Session(engine, twophase=twophase) as session, session.begin():
            session.add(Order(id=3))
    finally:
        event.remove(Order, "after_insert", inserted)
    assert rows(engine) == [("room:A", 1, "ordered")]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_relays_that_share_a_transaction_lock_in_a_fixed_order(relay, engine, make_relay):
    migrate(engine.url.render_as_string(hide_password=False), settings=Settings(table_prefix="billing_"))
    billing = make_relay(engine, start=False, table_prefix="billing_", key_prefix="billing")
    locked = []

    def note(connection, cursor, statement, *rest):
        locked.extend(re.findall(r"INTO \S*?(\w+)_outbox_channel", statement))

    with Session(engine) as session, session.begin():
        event.listen(session.connection(), "before_cursor_execute", note)
        relay.record_at_commit(session, "room:A", "t")
        billing.record_at_commit(session, "room:A", "t")
        assert locked == []
    assert locked == ["billing", "zzol"]


@ON_MARIADB_11_TOO
@pytest.mark.parametrize("count", [1, 3])
def test_the_application_may_use_safe_updates(relay, engine, count):
    with Session(engine) as session, session.begin():
        session.execute(text("SET SESSION sql_safe_updates = 1"))
        for _ in range(count):
            relay.record_at_commit(session, "room:A", "t")
    assert len(rows(engine)) == count
