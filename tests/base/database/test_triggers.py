"""Triggers on the relay's tables, as pt-online-schema-change makes them while it copies a table."""

from datetime import timedelta

import pytest
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO, TABLES
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import call, connect, run
from tests.support.streams import entries, outbox_rows, statuses
from tests.support.waiting import until, wait_until
from zzol_relay import Event, SequenceError, Stream, sql_api
from zzol_relay.telemetry import LoopFailed

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def copy_changes(engine):
    """``copy_changes(*tables)`` lets triggers repeat each change of these tables in a copy."""
    triggers = []

    def create(*tables):
        for table in tables:
            copy = f"_{table.name}_new"
            execute(engine, f"CREATE TABLE {copy} LIKE {table.name}")
            new_row = ", ".join(f"NEW.`{each.name}`" for each in table.columns)
            keys = [f"`{each.name}`" for each in table.primary_key]
            is_old_row = " AND ".join(f"{copy}.{key} <=> OLD.{key}" for key in keys)
            keeps_its_key = " AND ".join(f"OLD.{key} <=> NEW.{key}" for key in keys)
            write = f"REPLACE INTO {copy} VALUES ({new_row})"
            remove = f"DELETE IGNORE FROM {copy} WHERE {is_old_row}"
            update = f"BEGIN {remove} AND NOT ({keeps_its_key}); {write}; END"
            for change, body in {"INSERT": write, "UPDATE": update, "DELETE": remove}.items():
                name = f"{table.name}_{change}"
                execute(engine, f"CREATE TRIGGER {name} AFTER {change} ON {table.name} FOR EACH ROW {body}")
                triggers.append(name)

    yield create
    # So that the next test can use this database.
    for name in triggers:
        execute(engine, f"DROP TRIGGER {name}")


@ON_MYSQLDB_TOO
def test_python_gets_the_right_sequences(copy_changes, engine, make_relay, redis_client):
    relay = make_relay(engine, worker=False)
    with relay.begin(engine) as connection:
        relay.record(connection, "room:old", "t")
    copy_changes(TABLES.channel, TABLES.outbox, TABLES.scheduled)
    with Session(engine) as session, session.begin():
        assert [relay.record_now(session, channel, "t").sequence for channel in ("room:A", "room:A")] == [1, 2]
        assert relay.record_now(session, "room:old", "t").sequence == 2
        relay.record(session, Event("room:B", "t", sequence=5))
        relay.record(session, Event("room:B", "t", sequence=9))
        for used in (7, 9):
            with pytest.raises(SequenceError) as caught:
                relay.record(session, Event("room:B", "t", sequence=used))
            assert caught.value.last == 9
        relay.record(session, "room:B", "t")
    expected = [(1, 0), (1, 0), (2, 1), (2, 1), (5, 0), (9, 5), (10, 9)]
    assert outbox_rows(engine, "sequence, prev_sequence") == expected
    assert sorted(entry.sequence for entry in entries(redis_client)) == [1, 1, 2, 2, 5, 9, 10]


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_several_events_get_their_sequences_and_rows(copy_changes, engine, make_relay):
    relay = make_relay(engine, worker=False)
    copy_changes(TABLES.channel, TABLES.outbox)
    for expected in ([1, 1, 2], [2, 3, 4]):
        with relay.begin(engine) as connection:
            recorded = relay.record_all(connection, [Event(f"room:{room}", "t") for room in "ABB"])
        assert [each.sequence for each in recorded] == expected
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 6})


@pytest.mark.extended
def test_the_procedures_get_the_right_sequences(copy_changes, engine):
    sql_api.install(engine, STREAMS)
    copy_changes(TABLES.channel, TABLES.outbox, TABLES.scheduled, TABLES.stream)
    with connect(engine.url) as connection:
        run(connection, "DO LAST_INSERT_ID(77)")
        call(connection)
        run(connection, "CALL zzol_record_at('room:A', 't', '0', '2400-01-01', @id)")
        call(connection)
        for was_waiting in (1, 0):
            run(connection, "CALL zzol_cancel(@id, @cancelled)")
            assert run(connection, "SELECT @cancelled") == was_waiting
        assert run(connection, "SELECT LAST_INSERT_ID()") == 77
        connection.commit()
    assert outbox_rows(engine, "sequence, prev_sequence") == [(1, 0), (2, 1)]


@pytest.mark.extended
async def test_a_relay_works_with_triggers_on_all_its_tables(copy_changes, engine, make_relay, facts):
    copy_changes(*TABLES.metadata.sorted_tables)
    relay = make_relay(engine, [Stream(name="room", groups=True)], start=False)
    handled = []

    @relay.consumer("log", stream="room")
    def log(session, event):
        handled.append((event.data, event.sequence))

    async with relay:
        with relay.begin(engine) as connection:
            relay.record(connection, "room:A", "t", "now")
            relay.record(connection, "room:A", "t", "at the commit")
            relay.record(connection, "room:A", "t", "later", at=timedelta(0))
            cancelled = relay.record(connection, "room:A", "t", "never", at=timedelta(0))
            assert relay.cancel(connection, cancelled.event_id)
        await until(lambda: column(engine, "SELECT COUNT(*) FROM zzol_inbox_event") == [3])
        await until(lambda: statuses(engine) == {"PUBLISHED": 3})
    # The copies can cause deadlocks, after which a handler runs again.
    assert list(dict.fromkeys(handled)) == [("now", 1), ("at the commit", 2), ("later", 3)]
    assert facts.of(LoopFailed) == []
