"""Stopping a queued replay makes it a dead letter again."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from tests.support.consumers import add_replays, order, record, write
from tests.support.outbox import add_consumer_dead_letter, column, execute
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RetryLater
from zzol_relay.app.internals import process_of
from zzol_relay.consumers.tasks.callbacks import Callbacks
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore

pytestmark = pytest.mark.usefixtures("relay_tables")

ALL = DeadLetterFilter()
APPLIED = "SELECT 1 FROM zzol_inbox_event WHERE outcome = 'applied'"


def stop(relay):
    return PendingReplayStore(process_of(relay).database, relay.settings).stop(ALL, "ann")


def add_letters(engine, events):
    add_replays(engine, events)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")


def last_job(relay):
    (id,) = {entry.detail["job"] for entry in relay.dead_letters.audit() if "job" in entry.detail}
    return JobResults(process_of(relay).database), relay.dead_letters.store.jobs.get(id)


def test_a_running_replay_is_left_alone(producer, engine):
    for number in (1, 2):
        add_consumer_dead_letter(engine, number, status="PENDING", replays=1)
    with engine.begin() as consumer:
        consumer.execute(text("SELECT id FROM zzol_inbox_dead_letter WHERE id = 1 FOR UPDATE"))
        assert stop(producer) == 1
    assert column(engine, "SELECT status FROM zzol_inbox_dead_letter ORDER BY id") == ["PENDING", "DEAD_LETTER"]


def test_a_postponed_replay_leaves_the_retries_and_can_be_replayed_again(engine, effects, start_consumer):
    errors = [KeyError("iban"), RetryLater("closed", after=3600)]

    def handle(session, event):
        if errors:
            raise errors.pop(0)
        write(session, event)

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", 1)])
    wait_until(lambda: relay.consumer_dead_letters.replay(ALL))
    wait_until(relay.retries.count)
    wait_until(lambda: stop(relay))
    assert (relay.retries.count(), relay.consumer_dead_letters.count()) == (0, 1)
    relay.consumer_dead_letters.replay(ALL)
    effects.wait_for(1)


def test_a_replay_that_waits_for_its_rate_is_stopped(engine, service, start_task):
    add_replays(engine, [("A", 1), ("B", 2)])
    relay = start_task(rate="1/h")
    wait_until(lambda: "DONE" in column(engine, "SELECT status FROM zzol_inbox_dead_letter"))
    wait_until(lambda: stop(relay))
    assert (len(service.calls), relay.consumer_dead_letters.count()) == (1, 1)


def test_a_replay_cannot_be_stopped_while_its_success_is_recorded(engine, producer, service, start_task):
    stopped = []

    def on_success(session, event, result):
        with ThreadPoolExecutor() as operator:
            stopped.append(operator.submit(stop, producer).result())

    add_replays(engine, [("A", 1)])
    start_task(on_success=on_success)
    wait_until(lambda: column(engine, APPLIED))
    assert (stopped, column(engine, "SELECT status FROM zzol_inbox_dead_letter")) == ([0], ["DONE"])


def test_a_stop_right_after_a_successful_call_comes_too_late(engine, producer, service, start_task, monkeypatch):
    commit_replay = Callbacks.commit_replay
    stopped = []

    async def stop_first(*arguments):
        stopped.append(stop(producer))
        await commit_replay(*arguments)

    monkeypatch.setattr(Callbacks, "commit_replay", stop_first)
    add_letters(engine, [("A", 1)])
    producer.consumer_dead_letters.replay(ALL)
    start_task(on_success=lambda session, event, result: None)
    wait_until(lambda: column(engine, APPLIED))
    assert (stopped, len(service.calls), producer.consumer_dead_letters.count()) == ([1], 1, 0)
    results, job = last_job(producer)
    (item,) = results.items(job, None, limit=5)
    assert (item.outcome, item.explanation) == ("succeeded", "despite a stop by ann")


def test_the_cleanup_keeps_stopped_and_held_replays_apart(producer, make_worker, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.cleanup.sql.jobs.NAMED_LETTERS", 0)
    add_letters(engine, [("A", number) for number in (1, 2, 3)])
    producer.consumer_dead_letters.replay(ALL)
    stop(producer)
    held = "other_actor = 'dead letter 9', waits_for = NULL"
    execute(engine, f"UPDATE zzol_relay_job_item SET {held} WHERE position = 0")
    execute(engine, "UPDATE zzol_relay_job SET active_at = active_at - INTERVAL 2 DAY")
    make_worker().cleanup()
    results, job = last_job(producer)
    assert results.totals(job) == {"held": 1, "stopped": 2}
    assert results.items(job, None, limit=5) == []
