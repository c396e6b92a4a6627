"""A timer couldn't fire if the outbox had its ID, so recording under that ID is refused while it waits."""

import uuid

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.streams import outbox_rows
from zzol_relay import Event, InvalidEventError

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.mark.parametrize("kind", ["engine", "sqlite_engine"])
def test_the_id_of_a_waiting_timer_is_refused_until_it_is_canceled(request, make_relay, kind):
    engine = request.getfixturevalue(kind)
    relay = make_relay(engine, worker=False, mode="polling", start=False)
    committed, uncommitted = uuid.uuid4(), uuid.uuid4()
    with Session(engine) as session, session.begin():
        relay.record(session, Event("room:A", "ended", event_id=committed), at="1h")
    with Session(engine) as session, session.begin():
        relay.record(session, Event("room:A", "ended", event_id=uncommitted), at="0s")
        for event_id in (committed, uncommitted):
            for record, channel in ((relay.record, "room:A"), (relay.record_now, "room:A"), (relay.record, "room")):
                with pytest.raises(InvalidEventError, match=f"{event_id} belongs to a waiting timer"):
                    record(session, Event(channel, "started", event_id=event_id))
        assert relay.cancel(session, committed)
        relay.record(session, Event("room:A", "ended", event_id=committed))
    assert outbox_rows(engine, "event_type") == [("ended",)]


def test_an_event_that_another_transaction_has_staged_is_no_timer(producer, engine):
    event = Event("room:A", "t", event_id=uuid.uuid4())
    with Session(engine) as other, Session(engine) as session:
        producer.record(other, event)
        other.connection().exec_driver_sql("DO 0")
        producer.record(session, event)
        other.rollback()
        session.commit()
    assert len(outbox_rows(engine)) == 1


def test_many_ids_are_looked_up_together(producer, engine):
    count = "SELECT variable_value + 0 FROM information_schema.global_status WHERE variable_name = 'COM_SELECT'"
    (before,) = column(engine, count)
    with Session(engine) as session, session.begin():
        producer.record_all(session, [Event("room", "t", event_id=uuid.uuid4()) for _ in range(200)])
    assert column(engine, count)[0] - before < 50


def test_the_check_lets_a_sqlite_transaction_wait_for_another_writer(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, worker=False, mode="polling", start=False)
    with Session(sqlite_engine) as writer, Session(sqlite_engine) as session:
        relay.record_now(writer, "room:A", "t")
        connection = session.connection()
        # This is how Django begins a transaction.
        connection.exec_driver_sql("BEGIN")

        @event.listens_for(connection, "before_cursor_execute")
        def commit_before_the_first_write(connection, cursor, statement, *rest):
            if statement.startswith(("INSERT", "UPDATE")):
                writer.commit()

        relay.record(session, Event("room:B", "t", event_id=uuid.uuid4()))
        session.commit()
    assert len(outbox_rows(sqlite_engine)) == 2
