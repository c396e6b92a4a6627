"""A ``def`` call that outlasts its timeout and its process has used an attempt. ``contract`` has the other rules."""

import pytest

from tests.support.consumers import add_numbers, add_replays, inbox
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import wait_until

pytestmark = ON_ONE_DATABASE

SHORT_STOP = {"shutdown_timeout": 1.0}
TIMED_OUT = "HandlerTimeoutError: the call exceeded its timeout of 0.05 s and can't be interrupted"


@pytest.fixture
def stop_when_stuck(start_task, service, monkeypatch):
    """Starts the task, whose call for the number 1 hangs, and stops it as a worker command would."""
    monkeypatch.setattr("zzol_relay.consumers.tasks.overdue._MIN_GRACE_SECONDS", 0.05)
    service.slow = {1}

    def run(**options):
        relay = start_task(timeout=0.05, settings=SHORT_STOP, **options)
        wait_until(lambda: relay._process.consumers.stuck_call)
        assert "a call of task billing has run for" in relay._process.consumers.stuck_call
        relay.stop()
        service.slow = set()

    return run


def errors(engine):
    return column(engine, "SELECT last_error FROM zzol_inbox_dead_letter WHERE status = 'DEAD_LETTER'")


@pytest.mark.extended
@pytest.mark.regular
def test_the_last_attempt_is_not_repeated(stop_when_stuck, start_task, service, engine, redis_client):
    add_numbers(redis_client, "A", [1, 2])
    stop_when_stuck(max_attempts=1)
    assert inbox(engine) == {}
    start_task(timeout=0.05, max_attempts=1)
    wait_until(lambda: inbox(engine) == {"dead": 1, "applied": 1})
    assert service.of("A") == [1, 2]
    assert errors(engine) == [f"{TIMED_OUT}; it may have taken effect"]
    assert "self.gate.wait" in column(engine, "SELECT traceback FROM zzol_relay_failure")[0]


@pytest.mark.extended
def test_an_earlier_attempt_is_followed_by_the_next(stop_when_stuck, start_task, engine, redis_client):
    add_numbers(redis_client, "A", [1])
    stop_when_stuck()
    deliveries = []
    start_task(lambda event: deliveries.append(event.deliveries))
    wait_until(lambda: inbox(engine) == {"applied": 1})
    assert deliveries == [2]


@pytest.mark.extended
def test_a_replay_becomes_a_dead_letter_again(stop_when_stuck, engine):
    add_replays(engine, [("A", 1)])
    stop_when_stuck()
    assert errors(engine) == [f"{TIMED_OUT}; it may have taken effect"]


@pytest.mark.extended
def test_a_call_is_not_stuck_for_at_least_a_minute(start_task, service, redis_client, caplog):
    service.slow = {1}
    add_numbers(redis_client, "A", [1])
    relay = start_task(timeout=0.01)
    wait_until(lambda: any("exceeded its timeout" in each.problem for each in relay.diagnose()))
    assert relay._process.consumers.stuck_call is None
    assert relay.health().live
    assert caplog.text.count("a task's call has exceeded its timeout") == 1


@pytest.mark.extended
def test_a_replay_behind_a_hung_call_holds_up_no_other(start_task, service, engine, redis_client):
    service.slow = {1}
    add_numbers(redis_client, "A", [1])
    start_task(concurrency=2, on_replay="apply")
    service.wait_for(1)
    add_numbers(redis_client, "B", [2])
    add_replays(engine, [("A", 7), ("C", 8)])
    wait_until(lambda: service.of("C") and service.of("B"))
    assert service.of("A") == [1]
    service.gate.set()
    wait_until(lambda: service.of("A") == [1, 7])
