"""Neither a backup nor the size of the audit log delays the dashboard."""

import contextlib

import pytest
from sqlalchemy import event, text

from tests.support.dashboard_jobs import blocked_discard, wait_for_state
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, make_dead, record
from tests.support.streams import statuses
from tests.support.waiting import wait_until
from zzol_relay.base.database.audit import AuditStore

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE, pytest.mark.extended]

DISCARD_ONE = {"do": "discard-matching", "expected": "1"}


@contextlib.contextmanager
def backup_lock(engine):
    with engine.connect() as connection:
        connection.execute(text("LOCK TABLES zzol_relay_job READ"))
        try:
            yield
        finally:
            connection.execute(text("UNLOCK TABLES"))


def test_a_job_is_accepted_during_a_backup_and_runs_after_it(producer, engine, admin):
    record(producer, engine)
    make_dead(engine)
    with backup_lock(engine):
        first, second = (admin.post("/dead-letters/act", DISCARD_ONE) for _ in range(2))
        assert (first.status, second.status) == (303, 409)
        assert 'data-state="running"' in admin.get(first.place).text
    wait_for_state(admin, first.place, "done")
    assert statuses(engine) == {"DISCARDED": 1}


def test_a_stop_is_answered_during_a_backup_and_recorded_after_it(producer, engine, admin):
    with blocked_discard(producer, engine, admin, count=501, after=0) as place, backup_lock(engine):
        assert [admin.post(f"{place}/request-stop", {}).status for _ in range(3)] == [303, 303, 303]
        assert "not confirmed" in admin.get(place).text
    wait_for_state(admin, place, "stopped")
    wait_until(lambda: column(engine, "SELECT id FROM zzol_relay_job WHERE stop_requested_by <> ''"))


def test_the_search_for_an_event_fetches_no_other_audit_entries(producer, engine):
    record(producer, engine, count=3)
    make_dead(engine)
    event_ids = [letter.event_id for letter in producer.dead_letters.list()]
    for event_id in event_ids:
        producer.dead_letters.discard([event_id])
    row_counts = []

    def count_rows(connection, cursor, statement, *_):
        if "zzol_relay_audit" in statement:
            row_counts.append(cursor.rowcount)

    database = producer._process.database
    event.listen(database.engine, "after_cursor_execute", count_rows)
    assert len(AuditStore(database).entries_for_event(event_ids[0])) == 1
    assert max(row_counts) == 1
