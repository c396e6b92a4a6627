"""A statement would make the driver drop the application's unread rows, so the relay's calls are refused instead."""

import uuid

import pytest
from sqlalchemy import select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.random_transactions import DRIVERS, with_session
from tests.support.streams import outbox_rows
from zzol_relay import Event, RecordingError

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.main_path, ON_ONE_DATABASE]

IDS = list(range(1, 11))
STREAM = text("SELECT id FROM member ORDER BY id").execution_options(yield_per=2)
CALLS = [
    lambda relay, session: relay.record(session, "room:A", "t"),
    lambda relay, session: relay.record(session, Event("room", "t", event_id=uuid.uuid4())),
    lambda relay, session: relay.record_all(session, [Event("room:A", "t"), Event("room:B", "t")]),
    lambda relay, session: relay.record_now(session, "room:A", "t"),
    lambda relay, session: relay.record(session, "room:A", "t", at="1h"),
    lambda relay, session: relay.record(session, "room:A", "t", at="1h", name="turn"),
    lambda relay, session: relay.cancel(session, uuid.uuid4()),
    lambda relay, session: relay.cancel(session, channel="room:A", name="turn"),
    lambda relay, session: relay.block(session, "eve"),
    lambda relay, session: relay.unblock(session, "eve"),
    lambda relay, session: relay.position(session, "room:A"),
]


class Base(DeclarativeBase):
    pass


class Member(Base):
    __tablename__ = "member"
    id: Mapped[int] = mapped_column(primary_key=True)
    visits: Mapped[int]


@pytest.fixture(autouse=True)
def members(engine):
    Base.metadata.create_all(engine)
    execute(engine, f"INSERT INTO member VALUES {', '.join(f'({each}, 0)' for each in IDS)}")


@pytest.mark.parametrize("driver", DRIVERS)
def test_every_call_is_refused_during_a_streamed_loop_which_then_goes_on(producer, engine, driver):
    def play(session):
        rows = session.scalars(STREAM)
        seen = [next(rows)]
        session.add(Member(id=11, visits=0))
        for call in CALLS:
            with pytest.raises(RecordingError, match="unread rows"):
                call(producer, session)
        if driver == "mysqldb":
            # It remembers that it was asked too early, and reports that at the end of the result.
            with pytest.raises(DBAPIError, match="out of sync"):
                rows.all()
            session.rollback()
        else:
            assert seen + rows.all() == IDS
        producer.record(session, "room:A", "t", "after the loop")
        session.commit()

    with_session(engine.url, driver, play)
    assert outbox_rows(engine, "payload") == [(b'"after the loop"',)]
    assert column(engine, "SELECT id FROM zzol_outbox_scheduled") == []


@pytest.mark.parametrize("driver", ["pymysql", "mysqldb"])
def test_the_later_results_of_a_procedure_stay_readable(producer, engine, driver):
    def play(session):
        with session.connection().connection.cursor() as cursor:
            cursor.execute("CALL two_results()")
            assert list(cursor.fetchall()) == [(1,)]
            with pytest.raises(RecordingError, match="unread rows"):
                producer.record(session, "room:A", "t")
            assert cursor.nextset()
            assert list(cursor.fetchall()) == [(2,)]

    execute(engine, "CREATE PROCEDURE two_results() BEGIN SELECT 1; SELECT 2; END")
    with_session(engine.url, driver, play)


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_procedure_whose_rows_were_fetched_is_no_obstacle(producer, engine, driver):
    def play(session):
        assert session.scalars(text("CALL one_result()")).all() == [1]
        producer.record(session, "room:A", "t")
        session.commit()

    execute(engine, "CREATE PROCEDURE one_result() SELECT 1")
    with_session(engine.url, driver, play)
    assert len(outbox_rows(engine)) == 1


@pytest.mark.parametrize("method", ["record", "record_now"])
def test_a_session_that_commits_within_an_outer_transaction_leaves_its_stream_alone(producer, engine, method):
    with engine.begin() as connection:
        with Session(connection) as session:
            getattr(producer, method)(session, "room:A", "t")
            rows = connection.scalars(STREAM)
            session.commit()
        assert rows.all() == IDS
    assert len(outbox_rows(engine)) == 1


def test_the_flush_of_record_spares_a_stream_on_another_connection(producer, engine, make_engine):
    other = make_engine(engine.url)

    class RoutingSession(Session):
        def get_bind(self, mapper=None, bind=None, **others):
            return bind or (other if mapper else engine)

    with RoutingSession() as session:
        rows = session.scalars(select(Member).order_by(Member.id).execution_options(yield_per=2))
        first = next(rows)
        producer.record(session, "room:A", "t", "there is nothing to flush")
        first.visits += 1
        with pytest.raises(RecordingError, match="unread rows"):
            producer.record(session, "room:A", "t")
        assert [each.id for each in (first, *rows)] == IDS


def test_the_flush_of_record_spares_a_stream_on_a_connection_that_the_session_has_not_used_yet(producer, engine):
    with engine.begin() as connection, Session(connection) as session:
        rows = connection.scalars(STREAM)
        session.add(Member(id=11, visits=0))
        with pytest.raises(RecordingError, match="unread rows"):
            producer.record(session, "room:A", "t")
        assert rows.all() == IDS
