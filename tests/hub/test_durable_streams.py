"""What the database knows about durable streams, and what the cleanup keeps."""

import pytest

from tests.support.layouts import declare
from tests.support.outbox import execute, record, when
from tests.support.streams import statuses
from zzol_relay import Settings
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.cleanup.sql.store import CleanupStore
from zzol_relay.telemetry import CleanedUp

pytestmark = pytest.mark.usefixtures("relay_tables")


def test_the_epoch_changes_only_with_the_switch(database):
    assert declare(database) is None
    first = declare(database, durable=True, keep="7d")
    assert first
    assert declare(database) == first, "a process that does not say it changes nothing"
    assert declare(database, durable=True, retention="5s") == first
    assert DurableStore(database).keeps() == {"room": 7 * 24 * 3600}
    assert declare(database, durable=False, keep=0) == first, "less safe values don't apply at the start"
    assert DurableStore(database).keeps() == {"room": 7 * 24 * 3600}
    DurableStore(database).switch_off("room")
    assert declare(database, durable=True) not in (None, first)


@pytest.mark.extended
def test_the_cleanup_steps_over_kept_rows(producer, worker, engine, database, redis_client):
    record(producer, engine, "A", 7)
    record(producer, engine, "B", 5)
    worker.run_once()
    declare(database, keep="7d")
    execute(engine, "UPDATE zzol_outbox_event SET channel = REPLACE(channel, 'room', 'news') WHERE channel = 'room:B'")
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP() - INTERVAL 6 DAY")
    batches = CleanupStore(database, Settings(cleanup_batch=2)).sweep_outbox(lambda stream, shards: [])
    assert list(batches) == [0, 0, 0, 1, 2, 2, 0, 0]
    assert worker.cleanup() == 0
    assert statuses(engine) == {"PUBLISHED": 7}
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 2 DAY")
    assert worker.cleanup() == 7


@pytest.mark.extended
def test_the_cleanup_shows_life_and_can_stop_while_it_only_reads_kept_rows(producer, make_worker, engine, database):
    worker = make_worker(cleanup_batch=2)
    record(producer, engine, "A", 9)
    declare(database, keep="7d")
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED', due_at = UTC_TIMESTAMP() - INTERVAL 6 DAY")
    assert worker.cleanup() == 0
    assert [each.table for each in worker.facts.of(CleanedUp)].count("outbox_event") == 6
    execute(engine, "UPDATE zzol_relay_duty SET progress = NULL")
    before = len(worker.facts.of(CleanedUp))
    when(worker, CleanedUp, worker._process.cleanup.interrupt)
    worker.cleanup()
    assert len(worker.facts.of(CleanedUp)) == before + 1
