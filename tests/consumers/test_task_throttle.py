"""The throttle of a task whose ``on_success`` keeps failing. ``contract`` has its main rule."""

import pytest

from tests.support.consumers import add_numbers, add_replays, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.tasks import book
from tests.support.waiting import wait_until
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue
from zzol_relay.consumers.tasks import results

pytestmark = [pytest.mark.extended, ON_ONE_DATABASE]

BROKEN = 1
HEALTHY = 2


@pytest.fixture
def start(start_task, monkeypatch):
    """Starts a task that is throttled after three failures, with no second trial during the test."""
    monkeypatch.setattr(results, "_MAX_FAILURES_IN_A_ROW", 3)
    monkeypatch.setattr(results, "_TRIAL_INTERVAL_SECONDS", 3600.0)

    def book_if_healthy(session, event, result):
        if event.data == BROKEN:
            raise KeyError("the order has been deleted")
        book(session, event, result)

    return lambda: start_task(on_success=book_if_healthy, concurrency=1, max_attempts=1)


def is_throttled(relay):
    return any(each.name == "throttled:billing" for each in relay.diagnose())


def test_failing_replays_do_not_take_the_trials_of_new_events(start, engine, effects, redis_client):
    add_replays(engine, [(f"old{number}", BROKEN) for number in range(20)])
    relay = start()
    wait_until(lambda: is_throttled(relay))
    add_numbers(redis_client, "new", [HEALTHY])
    effects.wait_for(1)
    assert effects.of("new") == [10 * HEALTHY]


def test_throttled_replays_are_not_all_tried_in_each_round(start, engine, monkeypatch):
    locked = set()
    lock_oldest = DeadLetterQueue.lock_oldest

    def spy(self, connection, consumer, pending):
        locked.add(pending.id)
        return lock_oldest(self, connection, consumer, pending)

    monkeypatch.setattr(DeadLetterQueue, "lock_oldest", spy)
    add_replays(engine, [(f"old{number}", BROKEN) for number in range(20)])
    relay = start()
    wait_until(lambda: is_throttled(relay))
    relay.stop()
    assert len(locked) == 4
    assert column(engine, "SELECT COUNT(*) FROM zzol_inbox_dead_letter WHERE status = 'PENDING'") == [17]


def test_status_reports_the_throttle_only_while_events_wait_for_it(start, redis_client):
    for channel in "ABC":
        add_numbers(redis_client, channel, [BROKEN])
    relay = start()
    wait_until(lambda: group_is_done(redis_client))
    assert process_of(relay).consumers.report(Heartbeat()).throttled == {}
    add_numbers(redis_client, "D", [BROKEN])
    add_numbers(redis_client, "E", [BROKEN])
    wait_until(lambda: is_throttled(relay))
