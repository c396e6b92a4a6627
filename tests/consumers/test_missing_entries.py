"""A consumer fetches events from the outbox if their entries left Redis too early, and reports those it can't fetch."""

# ruff: noqa: F811

import asyncio
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.backend import SECRET, Backend
from tests.support.consumer_losses import quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import KEY, entry_ids, group_is_done, inbox, order, pending, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import RelayError, RetryLater
from zzol_relay.app.internals import process_of
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.consumers.data_loss import fetcher
from zzol_relay.consumers.execution import Execution
from zzol_relay.consumers.redis.trimming import trim_command
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.consumers.sql.missing_events import MissingEvents
from zzol_relay.telemetry import ConsumerFailed, ConsumerHandled
from zzol_relay.testing import run_consumers

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects", "quick")]

DELETED = f"{KEY}:group:billing:deleted"
FETCHING = f"{KEY}:group:billing:fetching"
TALLY = f"{KEY}:group:billing:tally"


def postpone(session, event):
    raise RetryLater("the service is down", after=0.1)


def findings(relay):
    return [finding for finding in relay.diagnose() if finding.name == "deleted:billing"]


def trim(here, keep=0):
    here.work()
    here.redis.xtrim(KEY, maxlen=keep, approximate=False)


def delete(here, *numbers):
    """Delete the entries whose data is one of these numbers."""
    here.work()
    here.redis.xdel(KEY, *(id_ for id_, fields in here.redis.xrange(KEY) if int(fields["data"]) in numbers))


def lost(relay):
    return sum(fact.lost for fact in relay.facts.of(ConsumerHandled))


def bookmark(here):
    return entry_order(read_bookmarks(process_of(here.app).database, [KEY])[KEY]["billing"])


@pytest.fixture
def here(shop, effects):
    """An application whose consumer has handled A's event 0, and is now stopped."""
    here = shop()
    first = here.consume()
    here.record("A", [0])
    effects.wait_for(1)
    here.finish()
    first.stop()
    return here


@pytest.mark.parametrize("keep", [0, 2])
def test_unread_events_are_handled_in_order_as_live_events(here, effects, keep):
    here.record("B", [1])
    here.record(None, [1])
    here.record("A", [1, 2, 3, 4])
    trim(here, keep)
    here.record("A", [5])
    flags = set()

    def handle(session, event):
        flags.add((event.replayed, event.gap))
        write(session, event)

    relay = here.consume(handle)
    effects.wait_for(8)
    assert (effects.of("A"), effects.of("B"), effects.of(None)) == ([0, 1, 2, 3, 4, 5], [1], [1])
    assert flags == {(False, False)}
    assert not findings(relay)


@pytest.mark.extended
def test_fetched_events_that_the_consumer_ignores_share_their_transactions(here, monkeypatch):
    for channel in range(20):
        here.record(f"C{channel}", [1])
    trim(here)
    batches = []
    run = Execution.run
    monkeypatch.setattr(Execution, "run", lambda execution, taken: batches.append(taken) or run(execution, taken))
    here.consume(declare={"types": ["rare"]})
    checkpoints = "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE channel LIKE 'orders:C%'"
    wait_until(lambda: column(here.engine, checkpoints) == [1] * 20)
    assert len(batches) <= 2


def test_a_running_consumer_notices_a_trim(here, effects):
    def handle(session, event):
        (postpone if is_down else write)(session, event)

    is_down = True
    here.consume(handle, consumer_capacity=2)
    for channel in "BCDEFG":
        here.record(channel, [1, 2])
    wait_until(lambda: pending(here.redis))
    trim(here)
    is_down = False
    effects.wait_for(13)
    assert [effects.of(channel) for channel in "BCDEFG"] == [[1, 2]] * 6


@pytest.mark.extended
def test_a_backlog_larger_than_the_buffer_and_one_search_is_fetched(here, effects, monkeypatch):
    monkeypatch.setattr(fetcher, "_MAX_EVENTS", 7)
    here.record("A", range(1, 40))
    trim(here)
    relay = here.consume(consumer_capacity=4, consumer_channel_capacity=2)
    effects.wait_for(40)
    assert effects.of("A") == list(range(40))
    assert not findings(relay)


@pytest.mark.parametrize("command", ["XTRIM", "XDEL"])
def test_events_that_were_read_but_not_handled_are_fetched(here, effects, command):
    old = here.consume(postpone)
    here.record("A", [1, 2, 3])
    wait_until(lambda: len(pending(here.redis)) == 3)
    here.work()
    here.redis.execute_command(command, KEY, *(["MAXLEN", 0] if command == "XTRIM" else entry_ids(here.redis)[1:]))
    old.stop()
    new = here.consume()
    here.record("A", [4])
    effects.wait_for(5)
    assert effects.of("A") == [0, 1, 2, 3, 4]
    assert not findings(new)


@pytest.mark.extended
def test_events_that_redis_lost_are_fetched_without_a_worker(here, effects):
    here.record("A", [1, 2])
    here.record("B", [1])
    here.work()
    here.redis.flushall()
    here.consume()
    effects.wait_for(4)
    # The repair resends the same events.
    here.record("A", [3])
    here.finish()
    assert (effects.of("A"), effects.of("B")) == ([0, 1, 2, 3], [1])


def after_first_call(monkeypatch, owner, name, action):
    method = getattr(owner, name)
    actions = [action]

    def wrapper(*arguments):
        result = method(*arguments)
        while actions:
            actions.pop()()
        return result

    monkeypatch.setattr(owner, name, wrapper)


def set_rows(here, numbers, values):
    execute(here.engine, f"UPDATE zzol_outbox_event SET {values} WHERE payload IN ({', '.join(map(repr, numbers))})")


@pytest.mark.extended
@pytest.mark.parametrize("lose", [trim, lambda here: here.redis.flushall()], ids=["trimmed", "lost"])
def test_predecessors_that_the_scan_misses_keep_their_place(here, effects, lose):
    here.record("A", [1, 2, 3, 4, 5])
    here.work()
    lose(here)
    # To the scan, these rows look as if they were marked after it had ended.
    set_rows(here, ["1", "3", "4"], "due_at = due_at + INTERVAL 1 HOUR")
    here.consume()
    wait_until(lambda: 5 in effects.of("A"))
    assert effects.of("A") == [0, 1, 2, 3, 4, 5]


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["A", None])
def test_a_last_event_that_is_being_marked_during_the_search_is_fetched(here, effects, monkeypatch, channel):
    def mark():
        set_rows(here, ["2"], "status = 'PUBLISHED', due_at = UTC_TIMESTAMP(6)")

    here.record(channel, [1, 2])
    here.work()
    here.redis.flushall()
    set_rows(here, ["2"], "status = 'IN_PROGRESS', claim_token = 'poller', due_at = due_at + INTERVAL 25 SECOND")
    after_first_call(monkeypatch, MissingEvents, "has_unmarked", mark)
    here.consume()
    effects.wait_for(3)


@pytest.mark.extended
def test_a_last_event_is_fetched_after_the_database_clock_was_set_back(here, effects):
    here.record("A", [1, 2])
    trim(here)
    set_rows(here, ["2"], "due_at = due_at + INTERVAL 30 SECOND")
    here.consume()
    effects.wait_for(3)


@pytest.mark.extended
def test_a_row_that_nobody_is_sending_does_not_delay_the_search_after_a_loss(here, effects):
    here.record("A", [1, 2])
    here.work()
    here.redis.flushall()
    set_rows(here, ["2"], "status = 'PENDING', due_at = due_at + INTERVAL 25 SECOND")
    here.consume(claim_lease=200)
    effects.wait_for(2)


def test_a_restart_fetches_unfinished_events_again_if_redis_is_still_empty(here, effects):
    here.record("A", [1, 2])
    here.work()
    here.redis.flushall()
    old = here.consume(postpone)
    wait_until_reading(here.redis)
    old.stop()
    here.consume()
    effects.wait_for(3)
    assert effects.of("A") == [0, 1, 2]


@pytest.mark.extended
def test_a_republish_of_earlier_events_leaves_out_none_of_the_later_ones(here, effects):
    here.record("A", [1])
    here.work()
    until = datetime.now(UTC)
    here.record("A", [2])
    trim(here)
    here.redis.delete(*here.redis.keys(f"{KEY}:seen:*"))
    here.worker.republish(until - timedelta(hours=1), until, include_trimmed=True)
    assert len(entry_ids(here.redis)) == 2
    here.consume(declare={"on_replay": "apply"})
    effects.wait_for(3)
    assert effects.of("A") == [0, 1, 2]


@pytest.mark.extended
def test_a_trim_after_a_loss_fetches_nothing_from_before_the_start(shop, effects):
    here = shop()
    here.record("A", [0])
    here.work()
    # If no entry follows, an idle reader notices the trim at its next takeover.
    here.consume(declare={"start": "end"}, consumer_idle=1)
    wait_until_reading(here.redis)
    here.redis.flushall()
    wait_until_reading(here.redis)
    # Move an entry through the stream in one step, so that the consumer can't read it.
    with here.redis.pipeline() as both:
        both.xadd(KEY, {"data": "direct"}).xtrim(KEY, maxlen=0, approximate=False).execute()
    wait_until(lambda: here.redis.exists(DELETED) or effects.all())
    assert not effects.all()


@pytest.mark.extended
def test_a_restart_keeps_a_fetched_events_backoff_and_attempts(here, effects, facts):
    calls = []

    def handle(session, event):
        if event.data == 1:
            calls.append(time.monotonic())
            raise ValueError("a bug")
        write(session, event)

    options = {"max_attempts": 2, "retry_delay": 2, "retry_delay_max": 2}
    here.record("A", [1, 2])
    trim(here)
    here.record("B", [7])
    old = here.consume(handle, declare=options, heartbeat_interval=0.1)
    wait_until(lambda: old.facts.of(ConsumerFailed) and effects.of("B") and group_is_done(here.redis))
    saved = "SELECT MAX(updated_at) FROM zzol_inbox_checkpoint WHERE channel LIKE 'bookmark/%'"
    before = column(here.engine, saved)
    here.record("B", [8])
    wait_until(lambda: column(here.engine, saved) != before)
    old.stop()
    assert len(calls) == 1

    new = here.consume(handle, declare=options)
    wait_until(lambda: effects.of("A") == [0, 2])
    assert len(calls) == 2
    assert calls[1] - calls[0] >= 1
    assert [letter.channel for letter in new.consumer_dead_letters.list()] == ["orders:A"]


def test_the_cleanup_keeps_the_rows_of_unfinished_events(here, effects):
    def clean_up():
        execute(here.engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 2 DAY")
        here.worker.cleanup()
        execute(here.engine, "UPDATE zzol_outbox_event SET due_at = due_at + INTERVAL 2 DAY")
        return column(here.engine, "SELECT sequence FROM zzol_outbox_event WHERE channel = 'orders:A' ORDER BY id")

    here.record("A", [1, 2])
    trim(here)
    here.record("B", [1])
    old = here.consume(lambda session, event: (postpone if event.key == "A" else write)(session, event))
    effects.wait_for(2)
    here.finish()
    old.stop()
    here.work()
    assert clean_up() == [2, 3]
    here.consume(heartbeat_interval=0.1)
    effects.wait_for(4)
    wait_until(lambda: not clean_up())


@pytest.mark.extended
def test_a_webhook_gets_them(shop):
    here = shop(webhook_secret=SECRET)
    with closing(Backend()) as backend:
        backend.start()

        def start():
            relay = here.make()
            relay.webhook("billing", stream="orders", url=backend.url)
            return relay.start()

        first = start()
        wait_until_reading(here.redis)
        first.stop()
        here.record("A", [1, 2, 3])
        trim(here)
        here.record("A", [4])
        start()
        wait_until(lambda: len(backend.accepted) >= 4)
        assert backend.of("orders:A") == [1, 2, 3, 4]


@pytest.mark.extended
@pytest.mark.parametrize("name", ["billing", "audit"], ids=["recreated", "new"])
def test_a_new_group_fetches_no_history(here, effects, name):
    here.record("A", [1, 2])
    here.redis.xgroup_destroy(KEY, "billing")
    trim(here)
    for number in (1, 2):
        relay = here.consume(name=name)
        here.record("B", [number])
        wait_until(lambda number=number: number in effects.of("B"))
        relay.stop()
    assert effects.of("A") == [0]
    assert not here.redis.keys("*:deleted")


@pytest.mark.extended
def test_a_new_type_fetches_no_history(here, effects):
    old = here.consume(declare={"types": ["other"]}, heartbeat_interval=0.1)
    here.record("A", [1])
    here.record(None, [1])
    here.finish()
    wait_until(lambda: bookmark(here) > entry_order(entry_ids(here.redis)[-1]))
    old.stop()
    trim(here)
    here.consume()
    here.record("A", [2])
    wait_until(lambda: 2 in effects.of("A"))
    assert effects.all() == [("A", 0), ("A", 2)]


@pytest.mark.parametrize("was_read", [True, False])
def test_what_the_outbox_lacks_is_a_critical_finding(here, effects, was_read):
    old = here.consume(postpone) if was_read else None
    here.app.publish_sync(order("B", 1))
    here.record("A", [1, 2])
    if old:
        wait_until(lambda: len(pending(here.redis)) == 3)
        old.stop()
    trim(here)
    execute(here.engine, "DELETE FROM zzol_outbox_event WHERE sequence = 3")
    new = here.consume()
    effects.wait_for(2)
    wait_until(lambda: lost(new) == 2)
    (finding,) = findings(new)
    assert (finding.level, finding.problem[:8]) == ("critical", "2 events")
    assert 0 < here.redis.ttl(DELETED) <= 24 * 3600


@pytest.mark.parametrize("keep", [0, pytest.param(1, marks=pytest.mark.extended)])
def test_it_is_also_reported_for_a_group_that_only_release_1_11_has_read(here, effects, keep):
    here.redis.delete(TALLY)
    here.app.publish_sync(order("B", 1))
    here.record("A", [1, 2])
    trim(here, keep)
    new = here.consume()
    effects.wait_for(3)
    here.record("A", [3])
    effects.wait_for(4)
    assert [finding.problem[:7] for finding in findings(new)] == ["1 event"]


@pytest.mark.extended
def test_it_is_also_reported_for_a_new_group_that_has_not_read_yet(shop, effects):
    here = shop()
    here.app.publish_sync(order("B", 1))
    trim(here)
    here.app.pauses.pause("consumer", "billing", reason="a test", force=True)
    relay = here.consume()
    here.app.publish_sync(order("B", 2))
    trim(here)
    here.app.pauses.resume("consumer", "billing")
    here.record("A", [1])
    effects.wait_for(1)
    assert [finding.problem[:7] for finding in findings(relay)] == ["1 event"]


@pytest.mark.extended
@pytest.mark.parametrize("is_emptied", [True, False])
def test_the_relays_own_trimming_causes_no_alarm_if_redis_has_miscounted(here, effects, is_emptied):
    (handled,) = entry_ids(here.redis)
    here.redis.delete(TALLY)
    # Redis 7.0 forgets reads when it loads its append-only file.
    here.redis.xgroup_setid(KEY, "billing", handled, entries_read=0)
    if is_emptied:
        here.redis.execute_command(*trim_command(KEY, 0.001, {}))
    here.record("A", [1])
    here.work()
    here.redis.execute_command(*trim_command(KEY, 0.001, {}))
    assert handled not in entry_ids(here.redis)
    new = here.consume()
    effects.wait_for(2)
    assert not findings(new)


@pytest.mark.parametrize("was_read", [pytest.param(True, marks=pytest.mark.extended), False])
def test_republished_events_keep_their_place_and_cause_no_alarm(here, effects, was_read):
    old = here.consume(postpone) if was_read else None
    here.record("A", [1, 2, 3])
    if old:
        wait_until(lambda: len(pending(here.redis)) == 3)
        old.stop()
    trim(here, keep=1)
    here.redis.delete(*here.redis.keys(f"{KEY}:seen:*"))
    assert here.worker.republish(datetime.now(UTC) - timedelta(hours=1), include_trimmed=True).restored == 3
    new = here.consume()
    here.finish()
    assert not findings(new)
    assert effects.of("A") == [0, 1, 2, 3]


@pytest.mark.parametrize("deleted", [(2, 4), pytest.param((0, 1, 3, 5), marks=pytest.mark.extended)])
def test_unread_events_that_were_deleted_from_the_middle_are_handled_in_order(here, effects, deleted):
    here.record("A", [1, 2, 3, 4, 5])
    delete(here, *deleted)
    new = here.consume(consumer_capacity=2)
    here.finish()
    wait_until(lambda: not here.redis.exists(FETCHING))
    assert effects.of("A") == [0, 1, 2, 3, 4, 5]
    assert not findings(new)


@pytest.mark.extended
def test_a_running_consumer_notices_each_deletion(here, effects):
    def handle(session, event):
        assert may_handle.acquire(timeout=30)
        write(session, event)

    may_handle = threading.Semaphore(0)
    here.record("A", range(1, 30))
    delete(here, 28)
    relay = here.consume(handle, consumer_capacity=2)
    wait_until(lambda: pending(here.redis))
    delete(here, 26)
    may_handle.release(100)
    wait_until(lambda: 29 in effects.of("A"))
    assert effects.of("A") == list(range(30))
    assert not findings(relay)


@pytest.mark.extended
def test_a_restart_keeps_a_deleted_event_in_its_place(here, effects):
    here.record("A", [1, 2, 3, 4])
    delete(here, 2, 4)
    old = here.consume(postpone)
    wait_until(lambda: len(pending(here.redis)) == 2)
    old.stop()
    new = here.consume()
    here.finish()
    wait_until(lambda: not here.redis.exists(FETCHING))
    assert effects.of("A") == [0, 1, 2, 3, 4]
    assert not findings(new)


@pytest.mark.extended
def test_a_direct_event_that_was_deleted_from_the_middle_is_reported_once(here, effects):
    here.app.publish_sync(order("B", 7))
    here.record("A", [1, 2])
    delete(here, 7, 1)
    first = here.consume()
    wait_until(lambda: 2 in effects.of("A"))
    first.stop()
    trim(here)
    here.record("A", [3])
    second = here.consume()
    wait_until(lambda: 3 in effects.of("A"))
    assert (lost(first), lost(second)) == (1, 0)
    assert [finding.problem[:7] for finding in findings(second)] == ["1 event"]


@pytest.mark.extended
@pytest.mark.parametrize("is_acknowledged", [True, False])
def test_handled_entries_cause_no_alarm(here, effects, is_acknowledged):
    if not is_acknowledged:
        # This is what a process leaves behind if it is killed between its commit and the acknowledgment.
        here.redis.xclaim(KEY, "billing", "killed", 0, entry_ids(here.redis), force=True)
    trim(here)
    new = here.consume()
    here.record("A", [1])
    effects.wait_for(2)
    here.finish()
    assert not findings(new)
    assert inbox(here.engine) == {"applied": 2}


@pytest.mark.extended
def test_a_report_that_cannot_be_stored_stops_nothing(here, effects, caplog):
    here.redis.set(DELETED, "of another program")
    here.app.publish_sync(order("B", 1))
    trim(here)
    here.consume()
    here.record("B", [2])
    effects.wait_for(2)
    assert "the outbox lacks them" in caplog.text


@pytest.mark.extended
def test_a_healthy_consumer_does_not_search_the_outbox(here, effects, monkeypatch):
    here.consume()
    here.record("A", [1])
    effects.wait_for(2)
    searches = []
    search = fetcher.OutboxFetcher.search
    monkeypatch.setattr(fetcher.OutboxFetcher, "search", lambda *given: searches.append(given) or search(*given))
    for number in range(2, 6):
        trim(here)
        here.record("A", [number])
        effects.wait_for(number + 1)
    assert not searches


@pytest.mark.extended
def test_resharding_waits_for_a_stopped_consumer_to_fetch(here, effects):
    here.record("A", [1])
    trim(here)
    with pytest.raises(RelayError, match="billing"):
        here.app.reshard("orders", 2, timeout=0.5)
    here.consume()
    here.app.reshard("orders", 2)
    assert effects.of("A") == [0, 1]


@pytest.mark.extended
def test_a_consumer_that_was_stopped_during_resharding_notices_a_later_trim(here, effects):
    old = here.consume(heartbeat_interval=0.1)
    for channel in "BCDEFG":
        here.record(channel, [1, 2, 3])
    here.finish()
    wait_until(lambda: bookmark(here) > entry_order(entry_ids(here.redis)[-1]))
    old.stop()
    here.app.reshard("orders", 2)
    for channel in "BCDEFG":
        here.record(channel, [4])
    trim(here)
    new = here.consume()
    effects.wait_for(25)
    assert not findings(new)


@pytest.mark.extended
def test_the_test_helper_waits_for_them(here, effects):
    def slowly(session, event):
        time.sleep(0.1)
        write(session, event)

    here.record("A", [1, 2, 3])
    trim(here)
    relay = here.make()
    relay.consumer("billing", stream="orders")(slowly)
    asyncio.run(run_consumers(relay))
    assert effects.of("A") == [0, 1, 2, 3]
    assert not here.redis.exists(FETCHING)
