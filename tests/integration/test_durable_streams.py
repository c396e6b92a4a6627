"""What the database knows about durable streams, and what the cleanup keeps."""

import pytest

from tests.support.outbox import execute, record
from tests.support.streams import statuses
from zzol_relay import Settings, Stream
from zzol_relay.database.durable_streams import DurableStore
from zzol_relay.database.layouts import LayoutStore
from zzol_relay.database.maintenance import MaintenanceStore

pytestmark = pytest.mark.usefixtures("relay_tables")


def declare(database, name="room", **options):
    streams = [Stream(name=name, **options)]
    LayoutStore(database).declare(streams)
    DurableStore(database).declare(streams)
    return DurableStore(database).epochs().get(name)


def test_the_epoch_changes_only_with_the_switch(database):
    assert declare(database) is None
    first = declare(database, durable=True, keep="7d")
    assert first
    assert declare(database) == first, "a process that does not say it changes nothing"
    assert declare(database, durable=True, retention=5) == first
    assert DurableStore(database).keeps() == {"room": 7 * 24 * 3600}
    assert declare(database, durable=False, keep=0) is None
    assert DurableStore(database).keeps() == {}
    assert declare(database, durable=True) not in (None, first)


def test_the_cleanup_steps_over_kept_rows(producer, worker, engine, database, redis_client):
    record(producer, engine, "A", 7)
    record(producer, engine, "B", 5)
    worker.run_once()
    declare(database, keep="7d")
    execute(engine, "UPDATE zzol_outbox_event SET channel = REPLACE(channel, 'room', 'news') WHERE id > 7")
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP() - INTERVAL 6 DAY")
    store = MaintenanceStore(database, Settings(cleanup_batch=2))
    assert [store.delete_settled() for _ in range(3)] == [2, 2, 1]
    assert worker.cleanup() == 0
    assert statuses(engine) == {"PUBLISHED": 7}
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 2 DAY")
    assert worker.cleanup() == 7
