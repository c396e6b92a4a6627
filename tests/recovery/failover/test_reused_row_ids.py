"""A lossy failover gives the id of a lost row to another event. What was meant for one spares the other.

``tests/recovery/test_schedules.py`` has whole failovers of this kind.
"""

from datetime import timedelta
from unittest import mock

import pytest
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from tests.support.outbox import STREAMS, column, execute, record
from tests.support.streams import statuses
from zzol_relay import Status, migrate
from zzol_relay.cleanup.sql import store as cleanup_store
from zzol_relay.outbox.ordering import OutgoingEvent

pytestmark = pytest.mark.usefixtures("relay_tables")


def replace_event(relay, engine):
    """Another event takes the place of the only row. Returns that event and the row's id."""
    (row_id,) = column(engine, "SELECT id FROM zzol_outbox_event")
    execute(engine, "DELETE FROM zzol_outbox_event")
    (event,) = record(relay, engine, "B")
    execute(engine, "UPDATE zzol_outbox_event SET id = :id", id=row_id)
    return event, row_id


@pytest.mark.parametrize("on_sqlite", [False, True])
def test_a_marking_spares_the_new_event(on_sqlite, engine, sqlite_url, make_relay):
    if on_sqlite:
        engine = create_engine(sqlite_url, poolclass=NullPool)
        migrate(engine)
    relay = make_relay(engine, STREAMS, worker=False, start=False)
    (undone,) = record(relay, engine)
    new, row_id = replace_event(relay, engine)
    token = relay._process.id
    execute(engine, "UPDATE zzol_outbox_event SET claim_token = :token", token=token)
    settle = relay._process.outbox.claims.settle
    assert settle(token, Status.PENDING, [(row_id, "1-0")], {row_id: undone.event_id}) == set()
    assert statuses(engine) == {"PENDING": 1}
    assert settle(token, Status.PENDING, [(row_id, "2-0")], {row_id: new.event_id}) == {row_id}


def test_a_claim_does_not_get_the_payload_of_the_new_event(engine, producer):
    claims = producer._process.outbox.claims
    record(producer, engine)
    claim = claims.claim()
    assert list(claims.payloads(claim.token, [claim.rows[0].id])) == [claim.rows[0].id]
    _, row_id = replace_event(producer, engine)
    assert claims.payloads(claim.token, [row_id]) == {}


def test_the_new_event_proves_nothing_about_the_order_of_the_undone_one(engine, producer):
    (undone,) = record(producer, engine)
    new, row_id = replace_event(producer, engine)
    found = producer._process.outbox.claims.predecessors([OutgoingEvent(row_id, undone, b"1", "zzol:{room:0}")])
    assert found == {new.event_id: None}


def test_the_cleanup_spares_a_new_scheduled_event(engine, producer):
    with producer.begin(engine) as connection:
        producer.record(connection, "room:A", "t", at=timedelta(hours=1))
    execute(engine, "UPDATE zzol_outbox_scheduled SET ended_at = '2020-01-01'")
    delete = cleanup_store.change_in_one_trip

    def after_a_failover(*arguments):
        execute(engine, "UPDATE zzol_outbox_scheduled SET ended_at = NULL")
        return delete(*arguments)

    with mock.patch.object(cleanup_store, "change_in_one_trip", after_a_failover):
        assert producer.cleanup() == 0
    assert len(column(engine, "SELECT id FROM zzol_outbox_scheduled")) == 1
