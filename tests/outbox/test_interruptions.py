"""Celery's soft time limit raises an exception wherever the task is: in ``record()``, the commit or our hook."""

import random

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import text
from sqlalchemy.exc import PendingRollbackError, StatementError
from sqlalchemy.orm import Session

from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.interruptions import Interrupter
from tests.support.outbox import column, execute, make_due, when
from tests.support.streams import entries, outbox_rows, values
from tests.support.waiting import wait_until
from zzol_relay import Event, RelayError
from zzol_relay.outbox.after_commit import AfterCommit
from zzol_relay.outbox.sql.writer import OutboxWriter
from zzol_relay.telemetry import Published, Recorded

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

POINTS = 60


@pytest.fixture
def one_connection(engine, make_engine):
    """Each transaction gets the connection of the one before it, and no ping tests it."""
    execute(engine, "CREATE TABLE shop_order (id INT AUTO_INCREMENT PRIMARY KEY)")
    return make_engine(engine.url, pool_size=1, max_overflow=0)


@pytest.fixture
def relay(one_connection, make_relay):
    return make_relay(one_connection, worker=False)


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize(
    ("kind", "method", "api"),
    [
        (SoftTimeLimitExceeded, "record", "session"),
        (SoftTimeLimitExceeded, "record_now", "session"),
        (SoftTimeLimitExceeded, "record", "core"),
        (SoftTimeLimitExceeded, "record_all", "session"),
        (KeyboardInterrupt, "record_now", "core"),
    ],
)
def test_an_interruption_at_any_point_propagates_and_loses_no_event(
    relay, one_connection, engine, redis_client, kind, method, api
):
    def task(number):
        with Session(one_connection) if api == "session" else relay.begin(one_connection) as target:
            target.execute(text(f"INSERT INTO shop_order VALUES ({number})"))
            # A channel of its own, or each commit would wait for the event that an interrupted one has left.
            if method == "record_all":
                relay.record_all(target, [Event(f"room:{number}{twin}", "ordered", number) for twin in "ab"])
            else:
                getattr(relay, method)(target, f"room:{number}", "ordered", number)
            if api == "session":
                target.commit()

    task(1)
    counter = Interrupter()
    assert counter.run(lambda: task(2)) is None
    for number, point in enumerate(random.Random(48).sample(range(1, counter.points), POINTS), 3):
        interrupter = Interrupter(kind(), point)
        raised = interrupter.run(lambda number=number: task(number))
        if isinstance(raised, StatementError) and "shop_order" in raised.statement:
            # SQLAlchemy may wrap it while it prepares the application's own statement.
            raised = raised.orig
        assert raised is (interrupter.error if interrupter.where else None), interrupter.where
        assert column(one_connection, f"SELECT {number}") == [number], interrupter.where

    def all_orders_are_sent():
        make_due(engine)
        relay.run_once()
        events_of_each = 2 if method == "record_all" else 1
        return sorted(values(redis_client)) == sorted(events_of_each * column(engine, "SELECT id FROM shop_order"))

    wait_until(all_orders_are_sent)
    assert set(outbox_rows(engine, "sequence")) == {(1,)}
    task(1000)
    assert values(redis_client)[-1] == 1000, "commits still publish"


@pytest.mark.extended
@pytest.mark.parametrize("kind", [SoftTimeLimitExceeded, KeyboardInterrupt, ValueError])
@pytest.mark.parametrize("moment", [Published, Recorded, "publish"])
def test_after_the_commit_only_an_interruption_passes(relay, engine, monkeypatch, kind, moment):
    def interrupt(*arguments):
        raise kind

    # The first event loads the script of Redis. Later ones are sent by the thread that commits.
    with relay.begin(engine) as connection:
        relay.record(connection, "room:A", "t")
    if moment == "publish":
        monkeypatch.setattr(AfterCommit, "publish", interrupt)
    else:
        when(relay, moment, interrupt)
    raised = []
    with Session(engine) as session:
        try:
            with session.begin():
                relay.record(session, "room:A", "t")
        except kind:
            raised.append(kind)
        assert session.scalar(text("SELECT COUNT(*) FROM zzol_outbox_event")) == 2
    assert raised == ([] if kind is ValueError else [kind])


@pytest.mark.parametrize("kind", [SoftTimeLimitExceeded, TimeoutError])
def test_a_task_that_catches_it_cannot_commit_half_an_event(relay, engine, monkeypatch, kind):
    allocate = OutboxWriter._allocate

    def allocate_and_interrupt(*arguments):
        allocate(*arguments)
        raise kind

    monkeypatch.setattr(OutboxWriter, "_allocate", allocate_and_interrupt)
    with Session(engine) as session:
        with pytest.raises(kind):
            relay.record_now(session, "room:A", "t")
        with pytest.raises(PendingRollbackError):
            session.commit()
    assert column(engine, "SELECT last_sequence FROM zzol_outbox_channel") == []


@pytest.mark.extended
@pytest.mark.parametrize("unread", ["DO 1", "INSERT INTO shop_order VALUES (7)", "INSERT INTO shop_order VALUES (1)"])
@pytest.mark.parametrize("channels", [["room:A"], ["room:A", "room:B"], ["room", "room"]], ids=" ".join)
def test_a_connection_that_is_one_reply_behind_records_nothing(relay, one_connection, redis_client, unread, channels):
    """Something that we cannot see has interrupted the application's own statement."""
    with relay.begin(one_connection) as connection:
        relay.record(connection, "room:A", "t")
    with Session(one_connection) as session:
        driver = session.connection().connection.dbapi_connection
        driver._execute_command(3, unread)
        with pytest.raises(RelayError, match="earlier statement"):
            relay.record_all(session, [Event(channel, "t") for channel in channels])
            session.commit()
    with relay.begin(one_connection) as connection:
        relay.record(connection, "room:A", "t")
    assert [entry.sequence for entry in entries(redis_client)] == [1, 2]
