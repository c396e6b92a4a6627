"""Staging an event blocks no other transaction, and costs no more in a large transaction than in a small one."""

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.random_transactions import DRIVERS, with_session
from tests.support.streams import outbox_rows
from zzol_relay import Event

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.locks_and_plans]

WRITE = text("INSERT INTO note VALUES ()")


@pytest.fixture(autouse=True)
def notes(engine):
    execute(engine, "CREATE TABLE note (id INT AUTO_INCREMENT PRIMARY KEY)")
    execute(engine, WRITE.text)


def payloads(engine):
    return [int(payload) for _, payload in sorted(outbox_rows(engine, "sequence, payload"))]


def commit_without_waiting(relay, engine):
    with Session(engine) as session, session.begin():
        session.execute(text("SET innodb_lock_wait_timeout = 1"))
        relay.record(session, "room:other", "t", 9)
        session.execute(WRITE)


def test_an_undone_savepoint_stages_nothing_and_blocks_nobody(producer, engine):
    with Session(engine) as batch, batch.begin():
        batch.execute(WRITE)
        savepoint = batch.begin_nested()
        producer.record(batch, "room:A", "t", 1)
        savepoint.rollback()
        inserts = batch.execute(text("SHOW SESSION STATUS LIKE 'Handler_write'")).one()
        savepoint = batch.begin_nested()
        producer.record(batch, "room:A", "t", 2)
        savepoint.rollback()
        assert batch.execute(text("SHOW SESSION STATUS LIKE 'Handler_write'")).one() == inserts
        commit_without_waiting(producer, engine)
    assert payloads(engine) == [9]


@ON_ONE_DATABASE
@pytest.mark.parametrize("driver", DRIVERS)
def test_a_rollback_to_a_savepoint_drops_only_the_later_events_and_only_if_it_succeeds(producer, engine, driver):
    def play(session):
        producer.record(session, "room:A", "t", 1)
        session.execute(text("SAVEPOINT `mine`"))
        producer.record(session, "room:A", "t", 2)
        session.execute(text("/* undo */ rollback work to `mine`;"))
        producer.record(session, "room:A", "t", 3)
        with pytest.raises(DBAPIError, match="does not exist"):
            session.execute(text("ROLLBACK TO SAVEPOINT misspelled"))
        session.commit()

    with_session(engine.url, driver, play)
    assert payloads(engine) == [1, 3]


def test_deleting_the_first_row_of_a_page_blocks_nobody(producer, engine):
    """InnoDB then also locks the gap before that row, so new rows must come after it."""
    with Session(engine) as early, Session(engine) as batch:
        producer.record(early, "room:early", "t")
        early.execute(WRITE)
        for number in range(20):
            # A page holds two of these rows.
            producer.record(batch, f"room:{number}", "t", "x" * 7000)
            batch.execute(WRITE)
            producer.record_now(batch, f"room:{number}", "t")
        early.execute(text("SET innodb_lock_wait_timeout = 1"))
        producer.record_all(early, [Event(f"room:{key}", "t") for key in ("early", *"ABCDEFGHIJ")])
        early.execute(WRITE)
        early.commit()
    assert len(outbox_rows(engine)) == 12


@pytest.mark.parametrize("way", ["staged", "now", "timer", "named timer", "block"])
def test_an_import_without_checks_locks_no_empty_table(producer, engine, way):
    calls = {
        "staged": lambda session, key: producer.record(session, f"room:{key}", "t"),
        "now": lambda session, key: producer.record_now(session, f"room:{key}", "t"),
        "timer": lambda session, key: producer.record(session, f"room:{key}", "t", at="1h"),
        "named timer": lambda session, key: producer.record(session, f"room:{key}", "t", at="1h", name="turn"),
        "block": lambda session, key: producer.block(session, key),
    }
    for table in ("outbox_scheduled", "outbox_event", "outbox_channel", "relay_block"):
        # A table with deleted rows doesn't count as empty until they are purged.
        execute(engine, f"TRUNCATE zzol_{table}")
    with Session(engine) as importer, Session(engine) as request:
        importer.execute(text("SET unique_checks = 0, foreign_key_checks = 0"))
        calls[way](importer, "catalog")
        assert importer.scalar(text("SELECT @@unique_checks")) == 0
        commit_without_waiting(producer, engine)
        request.execute(text("SET innodb_lock_wait_timeout = 1"))
        calls[way](request, "request")
    assert payloads(engine) == [9]


@ON_ONE_DATABASE
def test_staging_opens_no_connection_as_far_as_listeners_can_tell(producer, engine):
    connections, statements = [], []

    def on_connect(connection):
        connections.append(connection)
        connection.exec_driver_sql("SELECT 1")
        connection.rollback()

    def on_statement(connection, cursor, statement, *rest):
        statements.append(statement)

    with Session(engine) as session:
        producer.record(session, "room:A", "t", 1)
        event.listen(Engine, "engine_connect", on_connect)
        event.listen(Engine, "before_cursor_execute", on_statement)
        try:
            session.execute(WRITE)
        finally:
            event.remove(Engine, "engine_connect", on_connect)
            event.remove(Engine, "before_cursor_execute", on_statement)
        session.commit()
    assert (connections, payloads(engine)) == ([], [1])
    assert any("zzol_outbox_scheduled" in each for each in statements)


@ON_ONE_DATABASE
@pytest.mark.parametrize("channels", ["room:{}", "room:A"])
def test_record_now_does_not_reread_the_events_that_it_has_written(producer, engine, channels):
    def rows_read(games):
        count = (
            "SELECT SUM(variable_value) FROM information_schema.global_status WHERE variable_name LIKE 'HANDLER_READ%'"
        )
        (before,) = column(engine, count)
        with Session(engine) as session, session.begin():
            for game in range(games):
                producer.record(session, channels.format(game), "t")
                session.execute(WRITE)
                producer.record_now(session, channels.format(game), "t")
        return column(engine, count)[0] - before

    assert rows_read(100) < 8 * rows_read(20)


@ON_ONE_DATABASE
def test_events_that_were_staged_together_survive_the_early_writing_of_the_first(producer, engine):
    with Session(engine) as session, session.begin():
        producer.record_all(session, [Event(f"room:{key}", "t") for key in "ABC"])
        session.execute(WRITE)
        producer.record_now(session, "room:A", "t")
    assert sorted(outbox_rows(engine, "channel")) == [("room:A",), ("room:A",), ("room:B",), ("room:C",)]


@ON_ONE_DATABASE
def test_events_that_a_procedure_commits_keep_their_order(producer, engine, worker):
    execute(engine, "CREATE PROCEDURE save() COMMIT")
    with Session(engine) as session:
        for number in range(20):
            producer.record(session, f"room:{number % 2}", "t", number)
        session.execute(text("CALL save()"))
        worker.run_once()
    for room in (0, 1):
        stored = column(
            engine, f"SELECT payload FROM zzol_outbox_event WHERE channel = 'room:{room}' ORDER BY sequence"
        )
        assert [int(each) for each in stored] == list(range(room, 20, 2))
