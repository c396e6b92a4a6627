"""A transaction that the server rolled back, although the application still commits it, publishes nothing.

Two transactions lock the seats, or the rooms, A and B in opposite orders. The server rolls one of them back. The
application catches the error, goes on and commits.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from uuid import UUID

import pytest
import redis
from sqlalchemy import Engine, text
from sqlalchemy.event import listens_for
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.outbox import execute
from tests.support.streams import check_order, entries, outbox_rows, statuses
from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.waiting import MAX_WAIT
from zzol_relay import Event, Relay
from zzol_relay.base.database.connections.errors import error_code

pytestmark = [ON_MYSQLDB_TOO, pytest.mark.usefixtures("relay_tables")]

Meet = Callable[[], object]


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def relay(engine: Engine, make_relay: Any) -> Relay:
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        # Rows of earlier tests that are deleted, but not purged yet, would add locks.
        connection.execute(text("TRUNCATE TABLE zzol_outbox_channel"))
        connection.execute(text("TRUNCATE TABLE zzol_outbox_event"))
        connection.execute(text("CREATE TABLE seat (room CHAR(1) PRIMARY KEY, taken INT NOT NULL)"))
        connection.execute(text("INSERT INTO seat VALUES ('A', 0), ('B', 0)"))
    return make_relay(engine)


def event(room: str, data: Any = None) -> Event:
    return Event(f"room:{room}", "t", data)


def take_seat(room: str) -> Any:
    return text("UPDATE seat SET taken = taken + 1 WHERE room = :room").bindparams(room=room)


def clash(transact: Callable[[str, str, Meet], object]) -> None:
    """Run ``transact`` twice at the same time, the second time with the rooms in the opposite order."""
    barrier = threading.Barrier(2, timeout=MAX_WAIT)
    with ThreadPoolExecutor(2) as threads:
        for done in [threads.submit(transact, *rooms, barrier.wait) for rooms in (("A", "B"), ("B", "A"))]:
            done.result(30)


def check(engine: Engine, client: redis.Redis, facts: TelemetryRecorder, committed: int) -> None:
    """Each committed event stands in the stream once and in order, and nothing else does."""
    facts.wait_until(lambda: not {"PENDING", "IN_PROGRESS"} & statuses(engine).keys())
    found = entries(client)
    rows = outbox_rows(engine)
    assert {entry.event_id for entry in found} == {str(UUID(bytes=row.event_id)) for row in rows}
    check_order(found)
    assert statuses(engine) == {"PUBLISHED": committed}
    for room in {row.channel for row in rows}:
        numbers = [(row.prev_sequence, row.sequence) for row in rows if row.channel == room]
        assert numbers == [(number, number + 1) for number in range(len(numbers))]


def test_a_deadlock_caught_while_recording_publishes_none_of_the_victims_events(relay, engine, redis_client, facts):
    """The victim's event had the sequence that the other's event gets: it must not take its place in the stream."""
    lost = threading.Event()
    codes = []

    def transact(first: str, second: str, meet: Meet) -> None:
        with Session(engine) as session, session.begin():
            relay.record_now(session, event(first, "first"))
            meet()
            try:
                relay.record_all(session, [event(second, "second"), Event("room:C", "t", sequence=1)])
            except OperationalError as error:
                codes.append(error_code(error))
                session.commit()
                lost.set()
            else:
                assert lost.wait(MAX_WAIT)

    clash(transact)
    # The deadlock, and not that the savepoint of record_all() is gone with it.
    assert codes == [1213]
    check(engine, redis_client, facts, committed=3)


def in_a_savepoint(relay: Relay, engine: Engine, first: str, second: str, meet: Meet) -> None:
    with Session(engine) as session, session.begin():
        relay.record_all(session, [event(first), event(f"Only {first}")])
        session.execute(take_seat(first))
        meet()
        with suppress(OperationalError), session.begin_nested():
            relay.record(session, event(second))
            session.execute(take_seat(second))
        relay.record(session, event("C"))


def in_a_listener(relay: Relay, engine: Engine, first: str, second: str, meet: Meet) -> None:
    """The last thing before the commit is a statement of a listener that hides its error."""
    with Session(engine) as session, session.begin():
        relay.record(session, event(first))
        session.execute(take_seat(first))
        session.add(Note())

        @listens_for(session, "after_flush")
        def audit(session: Session, context: Any) -> None:
            meet()
            with suppress(OperationalError):
                session.connection().execute(take_seat(second))


def in_relay_begin(relay: Relay, engine: Engine, first: str, second: str, meet: Meet) -> None:
    with relay.begin(engine) as connection:
        relay.record(connection, event(first))
        connection.execute(take_seat(first))
        meet()
        with suppress(OperationalError):
            connection.execute(take_seat(second))
        relay.record(connection, event("C"))


def in_a_procedure(relay: Relay, engine: Engine, first: str, second: str, meet: Meet) -> None:
    """The procedure handles the deadlock: Python sees no error at all."""
    with Session(engine) as session, session.begin():
        relay.record(session, event(first))
        session.execute(take_seat(first))
        meet()
        session.execute(text("CALL take_seat(:room)").bindparams(room=second))
        relay.record(session, event("C"))


@pytest.mark.extended
@pytest.mark.parametrize(
    "transact",
    [in_a_savepoint, in_a_listener, in_relay_begin, in_a_procedure],
    ids=lambda transact: transact.__name__,
)
def test_only_committed_events_are_published_after_a_caught_deadlock(relay, engine, redis_client, facts, transact):
    execute(
        engine,
        "CREATE PROCEDURE take_seat(wanted CHAR(1)) BEGIN"
        " DECLARE CONTINUE HANDLER FOR 1213 BEGIN END;"
        " UPDATE seat SET taken = taken + 1 WHERE room = wanted; END",
    )
    clash(lambda *given: transact(relay, engine, *given))
    # The winner's events, and the one that the victim recorded after the deadlock.
    committed = {in_a_savepoint: 5, in_a_listener: 1}.get(transact, 3)
    check(engine, redis_client, facts, committed)


@pytest.mark.extended
def test_a_savepoint_in_sql(relay, engine, redis_client, facts):
    with Session(engine) as session, session.begin():
        relay.record(session, event("A", 1))
        session.execute(text("SAVEPOINT mine"))
        relay.record(session, event("A", "rolled back"))
        session.execute(text("ROLLBACK TO SAVEPOINT mine"))
        relay.record(session, event("A", 2))
    check(engine, redis_client, facts, committed=2)
