"""Samples of stored jobs. Never edit a sample: users' databases contain such rows."""

import pytest

from tests.support.consumers import FAST, ORDERS, add_replays
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.waiting import wait_until
from zzol_relay import migrate
from zzol_relay.app.internals import process_of
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

JOB = """
    INSERT INTO zzol_relay_job (id, action, actor, expected, moved, state, error, stop_requested_by, started_at,
        active_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 'consumer-replay', 'ann (dashboard)', 9, 8, 'done', '', '', NOW(), NOW())
"""
ITEMS = """
    INSERT INTO zzol_relay_job_item (job_id, position, letters, letter_id, event_id, channel, consumer, event_type,
        cause, outcome, reason, other_actor, waits_for, created_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 0, 1, 17, x'5edf712db35bc1006ade88a556354da3', 'orders:A', 'billing', 'paid',
            'KeyError at app.py:21 in pay', 'waiting', '', '', 'letter 17 1', '2027-01-05 06:00:00'),
        ('5f0c1e9a7b3d2c485f0c1e9a', 1, 1, 18, NULL, 'orders:B', 'billing', '', '', 'skipped', 'replayed', 'bob', NULL,
            '2027-01-05 06:00:00'),
        ('5f0c1e9a7b3d2c485f0c1e9a', 1000, 7, NULL, NULL, NULL, 'billing', 'paid', 'KeyError', 'failed', '', '', NULL,
            '2027-01-05 06:00:00')
"""
POSTPONED = """
    INSERT INTO zzol_relay_job_item (job_id, position, letters, letter_id, event_id, channel, consumer, event_type,
        cause, outcome, reason, other_actor, waits_for, created_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 0, 1, 17, x'5edf712db35bc1006ade88a556354da3', 'orders:A', 'billing', 'paid',
        'RetryLater at app.py:21 in pay', 'postponed', '', '', NULL, '2027-01-05 06:00:00')
"""
HELD = """
    INSERT INTO zzol_relay_job_item (job_id, position, letters, letter_id, event_id, channel, consumer, event_type,
        cause, outcome, reason, other_actor, waits_for, created_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 0, 1, 17, NULL, 'orders:A', 'billing', 'paid', 'KeyError', 'declined', '',
            'dead letter 12', NULL, '2027-01-05 06:00:00'),
        ('5f0c1e9a7b3d2c485f0c1e9a', 1, 1, 18, NULL, 'orders:B', 'billing', 'paid', 'KeyError', 'declined', '', '',
            NULL, '2027-01-05 06:00:00')
"""
HELD_IN_THE_OUTBOX = """
    INSERT INTO zzol_relay_job_item (job_id, position, letters, letter_id, event_id, channel, consumer, event_type,
        cause, outcome, reason, other_actor, waits_for, created_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 0, 1, 18, x'0b7e4d21c9a85f36e3a9167cd04b82f5', 'orders:A', '', 'paid',
        'WRONGTYPE', 'declined', '', 'event 5edf712d-b35b-c100-6ade-88a556354da3', NULL, '2027-01-05 06:00:00')
"""


def test_a_held_replay_is_told_from_a_declined_one(relay_tables, engine, database):
    for statement in (JOB, HELD):
        execute(engine, statement)
    job = JobStore(database).get("5f0c1e9a7b3d2c485f0c1e9a")
    assert job is not None
    results = JobResults(database)
    assert results.totals(job) == {"held": 1, "declined": 1}
    assert [item.explanation for item in results.items(job, None, limit=9)] == ["behind dead letter 12", ""]


def test_an_outbox_replay_that_was_held_names_the_older_event(relay_tables, engine, database):
    for statement in (JOB.replace("consumer-replay", "replay"), HELD_IN_THE_OUTBOX):
        execute(engine, statement)
    job = JobStore(database).get("5f0c1e9a7b3d2c485f0c1e9a")
    assert job is not None
    results = JobResults(database)
    assert results.totals(job) == {"held": 1}
    (item,) = results.items(job, None, limit=9)
    assert item.explanation == "behind event 5edf712d-b35b-c100-6ade-88a556354da3"


def test_a_postponed_retry_is_read(relay_tables, engine, database):
    for statement in (JOB.replace("consumer-replay", "retries-retry"), POSTPONED):
        execute(engine, statement)
    job = JobStore(database).get("5f0c1e9a7b3d2c485f0c1e9a")
    assert job is not None
    assert JobResults(database).totals(job) == {"postponed": 1}


def test_a_stored_job_is_read_and_gets_its_last_outcome(engine, make_relay):
    migrate(engine)
    add_replays(engine, [("A", 1)])
    for statement in ("UPDATE zzol_inbox_dead_letter SET id = 17, replays = 1", JOB, ITEMS):
        execute(engine, statement)
    relay = make_relay(engine, [ORDERS], start=False, **FAST)
    relay.consumer("billing", stream="orders")(lambda session, event: None)
    results = JobResults(process_of(relay).database)
    job = JobStore(process_of(relay).database).get("5f0c1e9a7b3d2c485f0c1e9a")
    assert job is not None
    assert results.totals(job) == {"waiting": 1, "skipped": 1, "failed": 7}
    assert [item.explanation for item in results.items(job, None, limit=9)] == ["", "already replayed by bob"]
    relay.start()
    wait_until(lambda: results.totals(job) == {"succeeded": 1, "skipped": 1, "failed": 7})
