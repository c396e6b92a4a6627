"""An event's state at a consumer comes from three tables, and two of them keep rows about trouble that is over."""

import uuid
from datetime import datetime
from types import SimpleNamespace

import pytest

from tests.support.outbox import add_consumer_dead_letter, execute
from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import FailedAttempt, FailedAttempts
from zzol_relay.base.reporting.error_report import ErrorReport
from zzol_relay.operations.sql.consumer_states import ConsumerStates

FIRST, SECOND = (
    SimpleNamespace(event_id=uuid.uuid4(), channel="orders:A", sequence=number, status="PUBLISHED") for number in (1, 2)
)


@pytest.fixture
def database(sqlite_engine):
    database = Database(sqlite_engine, Settings())
    yield database
    database.dispose()


def store_outcome(database, outcome):
    row = {"consumer": "billing", "event_id": FIRST.event_id.bytes, "channel": FIRST.channel, "outcome": outcome}
    insert = database.tables.inbox.insert().values(processed_at=datetime(2026, 1, 1), **row)
    database.run("test", lambda connection: connection.execute(insert))


def states(database):
    found = ConsumerStates(database).of([FIRST, SECOND], blocking={"billing"})
    return [each.state for event in (FIRST, SECOND) for each in found[event.event_id]]


@pytest.mark.parametrize("outcome", ["applied", "rejected", "discarded"])
def test_a_finished_retry_is_not_retrying_and_holds_up_nothing(database, outcome):
    attempt = FailedAttempt(FIRST.event_id.bytes, "key", FIRST.channel, 1, "paid", ErrorReport("KeyError: 1"), 60)
    FailedAttempts(database).record("billing", [attempt])
    assert states(database) == ["RETRYING", "WAITING"]
    store_outcome(database, outcome)
    assert states(database) == [outcome.upper()]


def test_a_discarded_dead_letter_is_discarded_even_after_its_cleanup(database, sqlite_engine):
    store_outcome(database, "dead")
    letter = {"consumer": "billing", "event_id": FIRST.event_id.bytes, "channel": FIRST.channel, "sequence": 1}
    add_consumer_dead_letter(sqlite_engine, 1, **letter)
    assert states(database) == ["DEAD_LETTER", "WAITING"]
    for change in ("UPDATE zzol_inbox_dead_letter SET status = 'DISCARDED'", "DELETE FROM zzol_inbox_dead_letter"):
        execute(sqlite_engine, change)
        assert states(database) == ["DISCARDED"]
