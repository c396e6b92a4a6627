"""A Session with a ``get_bind`` of its own, as in Flask-SQLAlchemy, may save a row on another connection."""

from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import event, insert, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.streams import outbox_rows, values
from zzol_relay import RecordingError

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables"), pytest.mark.main_path]

WARNING = "several connections"


class Base(DeclarativeBase):
    pass


class Order(Base):
    """Its rows go through the other engine."""

    __tablename__ = "shop_order"
    id: Mapped[int] = mapped_column(primary_key=True)


class Room(Base):
    __tablename__ = "shop_room"
    id: Mapped[int] = mapped_column(primary_key=True)


class RoutingSession(Session):
    def get_bind(self, mapper=None, clause=None, bind=None, **others):
        is_order = getattr(mapper, "class_", mapper) is Order
        return bind or (self.info["orders"] if is_order else self.bind)


@pytest.fixture
def relay(engine, make_relay):
    Base.metadata.create_all(engine)
    return make_relay(engine, worker=False)


@pytest.fixture
def session(engine, make_engine):
    with RoutingSession(engine, info={"orders": make_engine(engine.url)}) as session:
        yield session


def count(engine, table):
    return column(engine, f"SELECT COUNT(*) FROM {table}")[0]


WRITES = {
    "flush": lambda session: session.add(Order(id=1)),
    "statement": lambda session: session.execute(insert(Order).values(id=1)),
    "text": lambda session: session.execute(
        text("/* why */ insert into shop_order values (1)"), bind_arguments={"mapper": Order}
    ),
    "listener": lambda session: event.listen(session, "before_commit", lambda _: session.add(Order(id=1)), once=True),
}
RECORDS = {
    "record": lambda relay, session: relay.record(session, "room:A", "t"),
    "now": lambda relay, session: relay.record_now(session, "room:A", "t"),
    "scheduled": lambda relay, session: relay.record(session, "room:A", "t", at=timedelta(hours=1)),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("write", "record"), [*((write, "record") for write in WRITES), ("flush", "now"), ("flush", "scheduled")]
)
def test_an_event_alone_on_its_connection_is_refused_and_nothing_is_saved(relay, engine, session, write, record):
    steps = [lambda: WRITES[write](session), lambda: RECORDS[record](relay, session)]
    for order in (steps, steps[::-1]):
        for step in order:
            step()
        session.scalars(select(Room)).all()
        with pytest.raises(RecordingError, match="another connection"):
            session.commit()
        session.close()
    # The next users of both connections commit.
    session.scalars(select(Order)).all()
    session.add(Room(id=1))
    session.commit()
    assert [count(engine, table) for table in ("shop_order", "zzol_outbox_event", "zzol_outbox_scheduled")] == [0, 0, 0]


def test_writes_on_both_connections_are_saved_with_one_warning(relay, engine, session, redis_client, caplog):
    for number in (1, 2):
        session.add(Order(id=number))
        relay.record(session, "room:A", "t", number)
        session.add(Room(id=number))
        session.commit()
    assert (count(engine, "shop_order"), values(redis_client)) == (2, [1, 2])
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("broken", ["orders", "events"])
def test_no_event_is_saved_without_its_data_and_no_data_if_its_events_are_refused(relay, engine, session, broken):
    # A listener postpones writing the events until their connection commits.
    event.listen(session, "before_commit", lambda session: None)
    # SQLAlchemy commits its connections in the order of their hashes.
    for number in range(1, 13):
        session.add_all([Order(id=number), Room(id=number)])
        relay.record(session, "room:A", "t", number)
        connection = session.connection(bind_arguments={"mapper": Order if broken == "orders" else Room})
        execute(engine, f"KILL {connection.connection.thread_id()}")
        with pytest.raises(DBAPIError):
            session.commit()
        session.close()
    assert [count(engine, table) for table in ("shop_order", "zzol_outbox_event")] == [0, 0]


def test_another_connection_with_an_outer_transaction_is_not_committed(relay, engine, make_engine):
    with make_engine(engine.url).connect() as orders, orders.begin() as outer:
        with RoutingSession(engine, info={"orders": orders}) as session, session.begin():
            session.add_all([Order(id=1), Room(id=1)])
            relay.record(session, "room:A", "t")
        outer.rollback()
    assert (count(engine, "shop_order"), count(engine, "shop_room")) == (0, 1)


def test_what_is_safe_is_neither_refused_nor_warned_of(relay, session, redis_client, caplog):
    session.add(Order(id=1))
    session.commit()

    session.scalars(select(Order).with_for_update()).all()
    relay.record(session, "room:A", "t", "after a read")
    session.commit()

    with suppress(ValueError), session.begin_nested():
        session.add(Order(id=2))
        session.flush()
        raise ValueError
    relay.record(session, "room:A", "t", "after an undone write")
    session.commit()

    session.add(Order(id=3))
    with suppress(ValueError), session.begin_nested():
        relay.record(session, "room:A", "t", "undone")
        raise ValueError
    session.commit()
    assert values(redis_client) == ["after a read", "after an undone write"]
    assert WARNING not in caplog.text


def test_a_connection_that_was_given_to_the_session_may_have_written_before(relay, engine, make_engine, redis_client):
    with relay.begin(engine) as connection:
        connection.execute(insert(Room).values(id=1))
        with RoutingSession(connection, info={"orders": make_engine(engine.url)}) as session, session.begin():
            session.add(Order(id=1))
            relay.record(session, "room:A", "t", 1)
        connection.execute(insert(Room).values(id=2))
    assert (count(engine, "shop_order"), values(redis_client)) == (1, [1])


def test_a_session_that_stays_on_the_primary_after_a_flush_records_there(relay, engine, sqlite_engine, redis_client):
    class StickySession(Session):
        def get_bind(self, *arguments, **keywords):
            return engine if self.info.get("has_written") else sqlite_engine

    event.listen(StickySession, "before_flush", lambda session, *_: session.info.update(has_written=True))
    with StickySession() as session, session.begin():
        session.add(Room(id=1))
        relay.record(session, "room:A", "t", 1)
    assert (count(engine, "shop_room"), values(redis_client)) == (1, [1])


@pytest.mark.extended
def test_a_two_phase_commit_may_use_both_connections(relay, engine, make_engine, redis_client):
    with RoutingSession(engine, info={"orders": make_engine(engine.url)}, twophase=True) as session, session.begin():
        session.add(Order(id=1))
        relay.record(session, "room:A", "t", 1)
    assert (count(engine, "shop_order"), values(redis_client)) == (1, [1])


async def test_an_async_session_is_refused_too(relay, engine, database_url):
    ours, orders = (create_async_engine(database_url.replace("pymysql", "asyncmy")) for _ in range(2))
    async with AsyncSession(ours, sync_session_class=RoutingSession, info={"orders": orders.sync_engine}) as session:
        session.add(Order(id=1))
        await session.run_sync(relay.record, "room:A", "t")
        with pytest.raises(RecordingError, match="another connection"):
            await session.commit()
    await ours.dispose()
    await orders.dispose()
    assert (count(engine, "shop_order"), outbox_rows(engine)) == (0, [])
