"""Recording works whatever state the application's session is in: an old snapshot, another database, a queue."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pymysql
import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE, TABLES
from tests.support.outbox import STREAMS, column, execute, record
from tests.support.procedures import call, commit_one, connect, run
from tests.support.streams import outbox_rows, values
from tests.support.waiting import wait_until
from zzol_relay import Event, Stream, sql_api

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

HOUR = timedelta(hours=1)
SNAPSHOT = "SELECT COUNT(*) FROM zzol_outbox_channel"


def test_python_records_behind_commits_that_are_newer_than_its_snapshot(engine, producer, database_server):
    execute(engine, "CREATE TABLE own (id INT PRIMARY KEY, n INT)")
    execute(engine, "INSERT INTO own VALUES (1, 0)")
    with Session(engine) as session:
        session.execute(text(SNAPSHOT))
        for key in "ABC":
            record(producer, engine, key)
        with Session(engine) as other, other.begin():
            timer = producer.record(other, "room", "t", at=HOUR)
        producer.record(session, "room:A", "t")
        producer.record(session, Event("room:B", "t", sequence=7))
        producer.record(session, "room:C", "t", at=HOUR)
        assert producer.cancel(session, timer.event_id)
        session.commit()
        assert outbox_rows(engine, "channel, sequence")[3:] == [("room:B", 7), ("room:A", 2)]

        if database_server.version.startswith("11."):
            # The application's own rows are still protected.
            session.execute(text(SNAPSHOT))
            execute(engine, "UPDATE own SET n = 1")
            producer.record(session, "room:A", "t")
            with pytest.raises(OperationalError, match="1020"):
                session.execute(text("UPDATE own SET n = 2"))


def test_the_procedures_record_behind_commits_that_are_newer_than_the_snapshot(engine):
    sql_api.install(engine, STREAMS)
    execute(engine, "CREATE TABLE own (id INT PRIMARY KEY)")
    execute(engine, "CREATE TRIGGER own AFTER INSERT ON own FOR EACH ROW CALL zzol_record('room:T', 't', '0')")
    with connect(engine.url) as connection, connect(engine.url) as other:
        run(connection, SNAPSHOT)
        sql_api.install(engine, [Stream(name="chat")])
        call(other)
        call(other, "room:T")
        run(other, "CALL zzol_record_at('room:B', 't', '0', '2400-01-01', @id)")
        other.commit()
        call(connection)
        call(connection, "chat:A")
        run(connection, "INSERT INTO own VALUES (1)")
        run(connection, "CALL zzol_record_at('room:B', 't', '0', '2400-01-01', @id)")
        run(connection, "CALL zzol_cancel(%s, @cancelled)", run(other, "SELECT @id"))
        assert run(connection, "SELECT @cancelled") == 1
        connection.commit()
    assert outbox_rows(engine, "channel, sequence")[2:] == [("room:A", 2), ("chat:A", 1), ("room:T", 2)]


@pytest.mark.extended
@pytest.mark.parametrize("known", [False, True])
def test_waiters_survive_a_rollback_if_the_channel_exists_and_can_run_again_if_not(engine, known):
    sql_api.install(engine, STREAMS)
    if known:
        execute(engine, "INSERT IGNORE INTO zzol_outbox_channel VALUES ('room:A', 0)")

    def deadlocks() -> int:
        try:
            commit_one(engine.url)
        except pymysql.OperationalError as error:
            assert error.args[0] == 1213  # noqa: PT017
            return 1 + deadlocks()
        return 0

    waiting = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND state = 'update'"
    with ThreadPoolExecutor(3) as pool, connect(engine.url) as first:
        call(first)
        waiters = [pool.submit(deadlocks) for _ in range(3)]
        wait_until(lambda: len(column(engine, waiting)) == 3)
        first.rollback()
        met = sum(each.result() for each in waiters)
    assert met == 0 or not known
    assert outbox_rows(engine, "sequence") == [(1,), (2,), (3,)]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("how", ["statement", "listener", "translation"])
def test_events_reach_the_relay_from_a_session_in_another_database(
    engine, database_server, make_relay, redis_client, how
):
    tenant = create_engine(database_server.create_database(f"tenant_{how}"))
    TABLES.metadata.create_all(tenant)
    use = f"USE {tenant.url.database}"
    own: Engine = create_engine(engine.url)
    if how == "listener":
        event.listen(own, "connect", lambda connection, _: run(connection, use), insert=True)
    if how == "translation":
        own.update_execution_options(schema_translate_map={None: tenant.url.database})
    relay: Any = make_relay(own, STREAMS, start=False, mode="polling")
    try:
        with Session(own) as session, session.begin():
            if how == "statement":
                session.execute(text(use))
            relay.record(session, "room:A", "t", 1)
            relay.record(session, Event("room:A", "t", 2, sequence=2))
            relay.record(session, "room:A", "t", 3, at=-HOUR)
            assert relay.cancel(session, relay.record(session, "room:A", "t", 4, at=-HOUR).event_id)
        relay.run_once()
        assert values(redis_client) == [1, 2, 3]
        assert column(tenant, SNAPSHOT) == [0]
    finally:
        own.dispose()
        tenant.dispose()
        database_server.drop_database(tenant.url.database)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_record_ignores_a_translation_of_the_relays_own_database(engine, producer):
    translating = engine.execution_options(schema_translate_map={engine.url.database: "tenant"})
    with Session(translating) as session, session.begin():
        producer.record(session, "room:A", "t")
        session.execute(text("SELECT 1"))
    assert column(engine, "SELECT event_type FROM zzol_outbox_event") == ["t"]
