"""A replayed dead letter has waited since its replay, not since it was recorded."""

import pytest

from tests.support.outbox import execute, make_dead, record
from zzol_relay import DeadLetterFilter

pytestmark = pytest.mark.usefixtures("relay_tables")

HOUR = 3600


def age(relay):
    return relay.status().backlog.oldest_unpublished_age


def move_back(engine, table, column, where="1 = 1", hours=1):
    execute(engine, f"UPDATE zzol_{table} SET {column} = {column} - INTERVAL {hours} HOUR WHERE {where}")


@pytest.fixture(autouse=True)
def replayed(relay_tables, producer, engine):
    record(producer, engine)
    make_dead(engine)
    move_back(engine, "outbox_event", "created_at", hours=24)
    assert producer.dead_letters.replay(DeadLetterFilter()) == 1


def test_the_wait_begins_with_the_replay_and_outlasts_new_attempts(producer, engine):
    assert age(producer) < HOUR
    move_back(engine, "relay_audit", "at")
    assert HOUR <= age(producer) < 2 * HOUR


def test_a_later_replay_does_not_hide_an_overdue_one(producer, engine):
    move_back(engine, "outbox_event", "due_at")
    assert HOUR <= age(producer) < 2 * HOUR


def test_a_replay_does_not_hide_another_late_event(producer, engine):
    record(producer, engine, "B")
    move_back(engine, "outbox_event", "created_at", "replays = 0")
    assert HOUR <= age(producer) < 2 * HOUR
