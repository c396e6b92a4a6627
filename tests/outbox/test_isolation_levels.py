"""Each way to record works at each isolation level, and neither waits for other channels nor holds them up."""

import itertools
import uuid
from datetime import timedelta

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.outbox import STREAMS
from tests.support.streams import outbox_rows
from zzol_relay import Event, sql_api

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


def one(relay, session, channel):
    relay.record(session, channel, "t")
    session.execute(text("SELECT 1"))
    return 1


def several(relay, session, channel):
    return len(relay.record_all(session, [Event(channel, "t")] * 8))


def now(relay, session, channel):
    return len([relay.record_now(session, channel, "t") for _ in range(8)])


def with_own_id(relay, session, channel):
    relay.record(session, Event(channel, "t", event_id=uuid.uuid4()))
    return 1


def rolled_back_in_sql(relay, session, channel):
    relay.record(session, channel, "t")
    session.execute(text("SAVEPOINT mine"))
    relay.record_now(session, channel, "t")
    relay.record(session, channel, "t")
    session.execute(text("ROLLBACK TO SAVEPOINT mine"))
    return 1


def scheduled_and_cancelled(relay, session, channel):
    assert relay.cancel(session, relay.record(session, channel, "t", at=timedelta(hours=1)).event_id)
    return 0


def procedure(relay, session, channel):
    session.execute(text("CALL zzol_record(:channel, 't', '1')"), {"channel": channel})
    return 1


WAYS = (one, several, now, with_own_id, rolled_back_in_sql, scheduled_and_cancelled, procedure)


@pytest.mark.parametrize("level", LEVELS)
def test_each_way_beside_an_open_transaction(level, engine, database_url, database_server, producer):
    sql_api.install(database_url, STREAMS)
    at_level = engine.execution_options(isolation_level=level)
    failures = []
    for way, is_used_by_both in itertools.product(WAYS, (True, False)):
        # The manual names this limit.
        if database_server.kind == "mysql" and level in LEVELS[2:] and way is rolled_back_in_sql:
            continue
        # The server plans a query by the size of the table, and scans a small one.
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM zzol_outbox_event"))
            connection.execute(text("DELETE FROM zzol_outbox_scheduled"))
        with Session(at_level) as ours, Session(at_level) as other:
            try:
                for session in (ours, other):
                    session.execute(text("SET SESSION innodb_lock_wait_timeout = 1"))
                expected = (way if is_used_by_both else one)(producer, other, "room:other")
                expected += way(producer, ours, "room:ours")
                expected += one(producer, other, "room:other")
                ours.commit()
                other.commit()
            except OperationalError as error:
                failures.append(f"{way.__name__}: {error}")
                continue
        assert len(outbox_rows(engine)) == expected, way.__name__
    assert not failures, "\n".join(failures)
