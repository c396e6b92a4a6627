"""No statement of ours in an application's transaction waits for an open transaction of another channel.

One transaction stops after each of its statements, also inside its commit. Then a whole other one must get through.
"""

import itertools
import uuid
from datetime import timedelta

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.outbox import STREAMS, column, execute
from zzol_relay import Event, sql_api

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

LATER = timedelta(hours=1)


def everything(relay, session, channel):
    """Each way to record, one after the other."""
    relay.record(session, channel, "t")
    relay.record_now(session, channel, "t")
    # The manual names the limit for ids of your own at SERIALIZABLE.
    is_serializable = session.connection().get_isolation_level() == "SERIALIZABLE"
    own_id = None if is_serializable else uuid.uuid4()
    relay.record_all(session, [Event(channel, "t"), Event(f"{channel}-2", "t", event_id=own_id)])
    relay.record(session, Event(f"{channel}-3", "t", sequence=5))
    relay.cancel(session, relay.record(session, channel, "t", at=LATER).event_id)
    relay.record(session, channel, "t", at=LATER)
    session.execute(text("CALL zzol_record(:channel, 't', '1')"), {"channel": channel})
    session.execute(text("CALL zzol_record_at(:channel, 't', '1', '2100-01-01', @id)"), {"channel": channel})
    session.execute(text("CALL zzol_cancel(@id, @cancelled)"))
    relay.record(session, channel, "t")


def one_at_commit(relay, session, channel):
    relay.record(session, channel, "t")


def several_at_commit(relay, session, channel):
    for suffix in "abc":
        relay.record(session, channel + suffix, "t")
    session.execute(text("DO 1"))


def fill(engine, relay):
    """Published events, and timers that wait or have ended."""
    with Session(engine) as session, session.begin():
        relay.record_all(session, [Event(f"room:old{number}", "t") for number in range(500)])
    execute(
        engine,
        "INSERT INTO zzol_outbox_scheduled (event_id, stream_key, channel, event_type, schema_version, payload,"
        " occurred_at, created_at, due_at, ended_at) SELECT event_id, stream_key, channel, event_type, 1, payload,"
        " occurred_at, created_at, IF(id % 9, NULL, '2100-01-01'), IF(id % 9, created_at, NULL) FROM zzol_outbox_event",
    )


@pytest.mark.parametrize("tables", ["empty", "full"])
@pytest.mark.parametrize(
    "level",
    [
        "REPEATABLE READ",
        *(pytest.param(each, marks=pytest.mark.extended) for each in ("READ COMMITTED", "SERIALIZABLE")),
    ],
)
def test_at_each_statement_of_an_open_transaction(level, tables, engine, database_url, producer):
    sql_api.install(database_url, STREAMS)
    if tables == "full":
        fill(engine, producer)
    execute(engine, "ANALYZE TABLE zzol_outbox_event, zzol_outbox_scheduled, zzol_outbox_channel")
    at_level = engine.execution_options(isolation_level=level)
    numbers = itertools.count()
    waited = []

    def let_another_pass(connection, cursor, statement, *rest):
        with at_level.connect() as other, other.begin() as transaction, Session(other) as session:
            session.execute(text("SET SESSION innodb_lock_wait_timeout = 1"))
            try:
                everything(producer, session, f"room:other{next(numbers)}")
                session.commit()
            except OperationalError as error:
                waited.append(f"after {statement}: {error}")
            if transaction.is_active:
                transaction.rollback()

    for way in (one_at_commit, several_at_commit, everything):
        with Session(at_level) as session, session.begin():
            event.listen(session.connection(), "after_cursor_execute", let_another_pass)
            way(producer, session, f"room:{way.__name__}")
    assert waited == []
    assert next(numbers) > 30
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE channel NOT LIKE 'room:old%'") == [11]
