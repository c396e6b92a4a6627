"""What limits a job's calls, and what must never hold them up."""

import time

import pytest

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.differences import NO_ON_SUCCESS, NO_RATE
from tests.consumers.contract.faults import forgotten_transaction
from tests.consumers.contract.kinds import CONSUMER, CONSUMERS, TASK, TASKS, WEBHOOK
from tests.consumers.contract.service import OK, Hang
from tests.consumers.contract.ways import FIRST, REPLAY, RESTART, RETRY
from tests.support.consumers import hold
from tests.support.waiting import wait_until
from zzol_relay import stream_keys

pytestmark = pytest.mark.regular

GRACE_SECONDS = 0.4
"""Long enough for the worker to notice all due events, and to start a call that it shouldn't."""


def keys(prefix, count):
    return [f"{prefix}{number}" for number in range(count)]


def assert_applied(job, *keys):
    assert job.settle(*keys) == dict.fromkeys(keys, "applied")


@every_case(quick="task-replay")
def test_concurrency_covers_all_ways_together(job):
    old, new = keys("old", 4), keys("new", 4)
    job.start(*old, concurrency=3)
    job.service.answer(hang := Hang())
    job.begin()
    wait_until(lambda: job.service.running)
    job.send(*new)
    wait_until(lambda: job.service.running >= 3)
    time.sleep(GRACE_SECONDS)
    hang.end()
    assert_applied(job, *old, *new)
    assert job.service.peak == 3


def most_calls_in_a_second(job):
    return max(sum(start <= each < start + 1 for each in job.service.times) for start in job.service.times)


@pytest.mark.timed
@every_case(unless=[NO_RATE], slow=True)
def test_the_rate_holds_after_an_idle_time(job):
    job.start(*keys("A", 26), rate="20/s")
    time.sleep(1.1)
    job.begin()
    assert_applied(job, *job.keys)
    assert most_calls_in_a_second(job) <= 22


@pytest.mark.timed
@every_case(unless=[NO_RATE], slow=True)
def test_the_rate_holds_after_a_database_stall(job):
    job.start(*keys("A", 30), rate="20/s", concurrency=30)
    job.begin()
    wait_until(lambda: job.service.calls)
    with job.engine.connect() as backup:
        backup.exec_driver_sql("FLUSH TABLES WITH READ LOCK")
        time.sleep(1.5)
        backup.exec_driver_sql("UNLOCK TABLES")
    assert_applied(job, *job.keys)
    assert most_calls_in_a_second(job) <= 22


@every_case(unless=[NO_RATE], ways=[REPLAY])
def test_a_letter_that_is_held_back_spends_no_rate(job):
    job.start("A")
    job.service.answer(A=ValueError("another cause"))
    job.send("A")
    wait_until(lambda: job.operator.consumer_dead_letters.count() == 2)
    job.restart(rate="1/h")
    job.service.forget_calls()
    # This replays only the channel's newer letter.
    assert job.run() == "dead letter"
    job.send("B")
    assert_applied(job, "B")
    assert job.service.calls == ["B"]


@every_case(ways=[RETRY, RESTART, REPLAY], slow=True)
def test_due_events_get_their_share_behind_a_backlog(job):
    due, backlog = keys("due", 48), keys("new", 300)
    job.start(*due, concurrency=4, settings={"consumer_capacity": 100})
    job.service.answer(hang := Hang())
    job.send(*backlog)
    wait_until(lambda: job.service.running)
    job.begin()
    time.sleep(GRACE_SECONDS)
    # A retry takes several more round trips, so shorter calls would measure the speed of the machine.
    job.service.answer(Hang(seconds=0.2))
    hang.end()
    wait_until(lambda: set(due) <= set(job.service.calls))
    turns = [turn for turn, key in enumerate(job.service.calls) if key in due]
    assert max(turns) < 260, turns


@every_case(quick="consumer-replay")
def test_a_hung_call_holds_up_only_its_channel(job):
    job.start("hung", "other")
    job.service.answer(hung=(hang := Hang()))
    job.begin("hung")
    wait_until(lambda: job.service.running)
    job.send("hung", "new")
    job.begin("other")
    assert_applied(job, "other", "new")
    assert job.service.calls.count("hung") == 1
    hang.end()
    assert_applied(job, "hung")


@every_case(slow=True)
def test_nor_does_it_hold_up_others_while_its_shard_waits_to_move(job, redis_client):
    hung, others = ["hung0", "hung4"], keys("other", 8)
    shards = stream_keys("zzol", "orders", 2)
    job.start(*others, shards=2, concurrency=8)
    job.service.answer(**dict.fromkeys(hung, Hang()))
    before = [redis_client.xlen(shard) for shard in shards]
    job.send(*hung)
    wait_until(lambda: job.service.running == len(hung))
    assert all(redis_client.xlen(shard) > count for shard, count in zip(shards, before, strict=True))
    # A process can have only one Django relay, so the second worker uses no framework.
    job.add_worker(TASK if job.kind in TASKS else CONSUMER if job.kind in CONSUMERS else WEBHOOK)
    # No event tells us that the first worker has begun to drain a shard.
    time.sleep(1.5)
    job.begin()
    assert_applied(job, *others)


@every_case()
def test_a_locked_channel_holds_up_no_other_and_uses_no_attempt(job):
    job.start("locked", "other", attempts=1)
    with forgotten_transaction(job.engine) as connection:
        hold(connection, "locked")
        job.begin()
        job.send("new")
        assert_applied(job, "other", "new")
        assert job.states().get("locked") != "applied"
    assert_applied(job, "locked")
    assert job.service.calls.count("locked") == 1


@every_case()
def test_nor_does_a_channel_that_is_locked_after_a_call_has_begun(job):
    job.start("other")
    job.service.answer(locked=[hang := Hang(), OK])
    job.send("locked")
    wait_until(lambda: job.service.running)
    with forgotten_transaction(job.engine) as connection:
        if job.kind in CONSUMERS:
            # The handler's transaction has the lock, so we get it only for the channel's next event.
            hang.end()
            assert_applied(job, "locked")
            hold(connection, "locked")
            job.send("locked")
        else:
            hold(connection, "locked")
            hang.end()
        wait_until(lambda: not job.service.running)
        job.begin()
        assert_applied(job, "other")
        for _ in range(3):
            job.send("new")
            assert_applied(job, "new")
    assert_applied(job, "locked")


@every_case(unless=[NO_ON_SUCCESS], ways=[FIRST], slow=True)
def test_new_calls_nearly_stop_while_on_success_fails_for_all_events(job, effects):
    job.start(*keys("A", 300), attempts=5, concurrency=4, on_success=job.pay)
    job.pay.answer(KeyError("url"))
    job.begin()
    wait_until(lambda: len(job.service.calls) > 200 or any("on_success" in each for each in job.findings()))
    time.sleep(GRACE_SECONDS)
    assert len(job.service.calls) <= 200

    job.pay.answer(OK)

    def all_are_paid():
        job.operator.retries.retry([retry.id for retry in job.retries().values()])
        return effects.count() == 300

    wait_until(all_are_paid)
    assert len(job.service.calls) == 300


@every_case(unless=[NO_ON_SUCCESS])
def test_a_few_events_whose_on_success_fails_stop_no_others(job, effects):
    broken, healthy = keys("broken", 3), keys("healthy", 10)
    job.start(*broken, attempts=5, concurrency=2, on_success=job.pay)
    job.pay.answer(**dict.fromkeys(broken, KeyError("url")))
    job.begin()
    job.settle()
    job.send(*healthy)
    assert_applied(job, *healthy)
    assert effects.count() == len(healthy)
