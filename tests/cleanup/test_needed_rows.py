"""The cleanup keeps what a repair of Redis needs."""

# ruff: noqa: F811

import pytest

from tests.cleanup.old_rows import publish_long_ago
from tests.support.consumer_losses import quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import KEY as ORDERS_KEY
from tests.support.consumers import group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.layouts import declare
from tests.support.outbox import KEY, column, execute, when
from tests.support.rows import add_published
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.consumers.sql.groups import GroupStore
from zzol_relay.telemetry import CleanedUp

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

HOUR = 3600
DAY = 24 * HOUR


def after_a_check(here):
    """The control."""
    here.settle()
    here.worker.cleanup()


def by_hand(here):
    here.worker.cleanup()


def by_a_worker_that_starts_while_redis_is_down(here):
    here.older.server.kill()
    worker = here.make([])
    wait_until(lambda: any(each.table == "relay_audit" for each in worker.facts.of(CleanedUp)))
    worker.stop()
    here.older.server.start()


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize("clean", [after_a_check, by_hand, by_a_worker_that_starts_while_redis_is_down])
def test_an_unhandled_event_stays_although_no_check_has_seen_it(deploy, clean):
    """The worker and its consumer have stopped three days ago, and the application has gone on."""
    here = deploy(Stream(name="room", groups=True))
    here.redis.xgroup_create(KEY, "mail", "0", mkstream=True)
    publish_long_ago(here, "handled", 3)
    here.redis.xreadgroup("mail", "one", {KEY: ">"}, noack=True)
    here.settle()
    back = "checked_at = checked_at - INTERVAL 3 DAY, rechecked_at = rechecked_at - INTERVAL 3 DAY"
    execute(here.engine, f"UPDATE zzol_relay_check SET {back}")
    publish_long_ago(here, "unhandled", 2)
    clean(here)
    assert "room:unhandled" in column(here.engine, "SELECT channel FROM zzol_outbox_event")


def let_pass(engine, seconds):
    for table, name in (("outbox_event", "due_at"), ("inbox_event", "processed_at")):
        execute(engine, f"UPDATE zzol_{table} SET {name} = {name} - INTERVAL {seconds} SECOND")


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.usefixtures("quick")
def test_a_slow_cleanup_leaves_no_event_that_the_inbox_has_forgotten(shop, effects, engine):
    """The sweep of the outbox takes two hours. The inbox must not get a later limit for that."""
    here = shop(retention=7 * DAY)
    here.consume()
    here.record(None, [1])
    here.finish()
    let_pass(engine, 7 * DAY - HOUR)
    waits = [2 * HOUR]

    def between_the_sweeps():
        if waits and any(each.table == "outbox_undone" for each in here.worker.facts.of(CleanedUp)):
            let_pass(engine, waits.pop())

    when(here.worker, CleanedUp, between_the_sweeps)
    here.worker.cleanup()
    in_outbox = column(engine, "SELECT event_id FROM zzol_outbox_event")
    assert set(in_outbox) <= set(column(engine, "SELECT event_id FROM zzol_inbox_event"))


@pytest.mark.extended
@pytest.mark.usefixtures("quick")
def test_a_second_repair_does_not_outlast_the_inbox(shop, effects, engine):
    """Another group has not handled the event. The first repair gives its outbox row a new time, but not the inbox."""
    here = shop()
    billing = here.consume()
    here.redis.xgroup_create(ORDERS_KEY, "behind", "0")
    here.record(None, [1])
    here.finish()
    here.redis.flushall()
    here.finish()
    billing.stop()
    assert len(effects.all()) == 1
    execute(engine, "UPDATE zzol_inbox_event SET processed_at = processed_at - INTERVAL 8 DAY")
    here.worker.cleanup()
    here.redis.flushall()
    here.work()
    here.consume()
    here.finish()
    assert len(effects.all()) == 1


@pytest.mark.extended
@pytest.mark.usefixtures("quick")
def test_the_start_of_a_consumer_is_no_inactive_channel(shop, effects, engine):
    """Its row is written once, so it becomes old while the outbox still has events from before the start."""
    here = shop(retention=365 * DAY)
    here.record("B", [1])
    here.work()
    billing = here.consume(declare={"start": "end"})
    here.record("A", [1])
    here.finish()
    billing.stop()
    older = "UPDATE zzol_inbox_checkpoint SET updated_at = updated_at - INTERVAL 91 DAY WHERE channel LIKE :start"
    assert execute(engine, older, start="%/start-%") == 1
    here.worker.cleanup()
    here.redis.flushall()
    here.work()
    here.consume(declare={"start": "end"})
    here.record("A", [2])
    here.finish()
    wait_until(lambda: group_is_done(here.redis) and ("A", 2) in effects.all())
    assert effects.of("B") == []


@pytest.mark.extended
def test_the_start_of_a_consumer_goes_when_no_earlier_event_can_come(engine, database, worker):
    GroupStore(database, "room").record_start("removed", KEY, "5-0")
    execute(engine, "UPDATE zzol_inbox_checkpoint SET updated_at = updated_at - INTERVAL 91 DAY")
    assert worker.cleanup() == 1


@pytest.mark.extended
def test_an_inbox_row_goes_with_the_first_cleanup_after_its_event(engine, database, worker):
    """Chat keeps its rows longer, so a cleanup does not read the day of this row again unless it has to."""
    declare(database, "chat", keep="365d")
    add_published(engine, "room", 1, hours=1)
    handled = "SELECT 'mail', event_id, channel, 'applied', due_at - INTERVAL 8 DAY FROM zzol_outbox_event"
    execute(engine, f"INSERT INTO zzol_inbox_event (consumer, event_id, channel, outcome, processed_at) {handled}")
    assert worker.cleanup() == 0
    execute(engine, "DELETE FROM zzol_outbox_event")
    assert worker.cleanup() == 1


@pytest.mark.extended
def test_a_group_under_another_key_prefix_keeps_only_its_own_rows(deploy):
    """The cleanup lacks the application's prefix, or the application has changed its prefix and left a group behind."""
    here = deploy(Stream(name="room", groups=True))
    here.redis.xgroup_create(KEY, "mail", "0", mkstream=True)
    publish_long_ago(here, "expired", 8)
    publish_long_ago(here, "unhandled", 3)
    here.settle()
    other = here.make([], worker=False, start=False, key_prefix="shop")
    here.record("moved")
    moved = "stream_key = 'shop:{room:0}', status = 'PUBLISHED', due_at = due_at - INTERVAL 2 DAY"
    execute(here.engine, f"UPDATE zzol_outbox_event SET {moved} WHERE channel = 'room:moved'")
    other.cleanup()
    assert column(here.engine, "SELECT channel FROM zzol_outbox_event") == ["room:unhandled"]
    here.redis.xgroup_destroy(KEY, "mail")
    here.settle()
    other.cleanup()
    assert column(here.engine, "SELECT channel FROM zzol_outbox_event") == []


@pytest.mark.parametrize(("retention", "kept"), [("3d", ["room:recent"]), (0, []), ("10m", [])])
def test_rows_stay_for_the_retention_of_their_stream(deploy, retention, kept):
    here = deploy(Stream(name="room", retention=retention))
    publish_long_ago(here, "expired", 4)
    publish_long_ago(here, "recent", 2)
    after_a_check(here)
    assert column(here.engine, "SELECT channel FROM zzol_outbox_event") == kept


@pytest.mark.extended
def test_a_loss_that_spans_a_long_retention_is_repaired_without_an_alert(deploy):
    here = deploy(Stream(name="room", retention="3d"))
    publish_long_ago(here, "expired", 4)
    publish_long_ago(here, "recent", 2)
    after_a_check(here)
    here.redis.flushall()
    here.settle()
    assert (here.sequences("expired"), here.sequences("recent")) == ([], [1])
    assert here.worker.republish.loss() is None
