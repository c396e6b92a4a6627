"""Every replay, retry and discard has a stored outcome, and leaves a running attempt alone."""

import threading
import uuid
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from tests.support import outbox
from tests.support.backend import SECRET, Backend
from tests.support.cli import run_cli
from tests.support.consumers import FAST, ORDERS, add_entry, order, record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.dead_letter_rows import add_dead_letters
from tests.support.grants import create_user
from tests.support.outbox import add_consumer_dead_letter, column, execute
from tests.support.retry_rows import add_retry
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore

pytestmark = [pytest.mark.locks_and_plans, pytest.mark.usefixtures("relay_tables")]

ALL = DeadLetterFilter()
NOT_BY_ITSELF: dict[str, Any] = {"retry_delay": 600.0, "retry_delay_max": 600.0}


class LastJob:
    """The job of the newest audit entry."""

    def __init__(self, relay: Any) -> None:
        database = process_of(relay).database
        self.results = JobResults(database)
        self.job: Any = JobStore(database).get(relay.dead_letters.audit(1)[0].detail["job"])

    def totals(self) -> dict[Any, int]:
        return dict(self.results.totals(self.job))

    def skips(self) -> list[str]:
        return [reason for reason, _ in self.results.skips(self.job)]

    def final(self) -> dict[Any, int]:
        wait_until(lambda: "waiting" not in self.totals())
        return self.totals()


@pytest.mark.parametrize("kind", ["consumer_dead_letters", "retries"])
def test_later_actions_do_not_change_an_outcome(start_consumer, redis_client, kind):
    broken = {"works", "fails", "rejects"}

    def handle(session: Any, event: Any) -> None:
        if event.key in broken:
            raise RetryLater(after=300) if kind == "retries" else ValueError("no")
        if event.key == "rejects":
            raise RejectedError("too late")

    relay = start_consumer(handle, max_attempts=1)
    for key in broken:
        add_entry(redis_client, key, 1)
    failed = getattr(relay, kind)
    try_again = failed.retry if kind == "retries" else failed.replay
    wait_until(lambda: failed.count() == 3)
    broken = {"fails"}
    assert try_again(ALL) == 3
    first = LastJob(relay)
    expected = {"succeeded": 1, "postponed" if kind == "retries" else "failed": 1, "rejected": 1}
    assert first.final() == expected
    broken = set()
    assert try_again(ALL) == 1
    assert LastJob(relay).final() == {"succeeded": 1}
    assert first.totals() == expected


@pytest.mark.extended
@pytest.mark.parametrize("outcome", ["failed", "compensated"])
def test_a_retry_that_is_the_last_attempt(start_consumer, redis_client, outcome):
    def handle(session: Any, event: Any) -> None:
        raise ValueError("no")

    callback = {"on_give_up": lambda session, event, error: None, "compensates": True}
    relay = start_consumer(handle, declare=callback if outcome != "failed" else {}, max_attempts=2, **NOT_BY_ITSELF)
    add_entry(redis_client, "A", 1)
    wait_until(relay.retries.count)
    relay.retries.retry(ALL)
    assert LastJob(relay).final() == {outcome: 1}


@pytest.mark.extended
def test_a_replay_behind_a_later_event_is_declined(engine, start_consumer, effects):
    def handle(session: Any, event: Any) -> None:
        assert event.data != 1
        write(session, event)

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", 1), order("A", 2)])
    effects.wait_for(1)
    relay.consumer_dead_letters.replay(ALL)
    assert LastJob(relay).final() == {"declined": 1}


class Slow:
    """Fails once. The next attempt lasts until ``go_on`` is set, and succeeds."""

    def __init__(self) -> None:
        self.calls = 0
        self.is_running = threading.Event()
        self.go_on = threading.Event()

    def succeeds(self) -> bool:
        self.calls += 1
        if self.calls > 1:
            self.is_running.set()
            self.go_on.wait(MAX_WAIT)
        return self.calls > 1


@pytest.mark.parametrize("kind", ["handler", "replay", pytest.param("webhook", marks=pytest.mark.extended)])
def test_an_action_during_an_attempt_is_skipped(kind, engine, start_consumer, make_relay, redis_client):
    slow = Slow()

    def handle(session: Any, event: Any) -> None:
        if kind == "replay" and not event.replayed:
            raise ValueError("no")
        if not slow.succeeds():
            raise RetryLater(after=600)

    with closing(Backend(lambda events: 200 if not events or slow.succeeds() else 500)) as backend:
        if kind == "webhook":
            relay = make_relay(engine, [ORDERS], start=False, webhook_secret=SECRET, **FAST | NOT_BY_ITSELF)
            relay.webhook("billing", stream="orders", url=backend.start().url, timeout="1m")
            relay.start()
        else:
            backend.start()
            relay = start_consumer(handle, max_attempts=1)
        add_entry(redis_client, "A", 1)
        if kind == "replay":
            wait_until(lambda: relay.consumer_dead_letters.replay(ALL))
        wait_until(relay.retries.count)
        assert relay.retries.retry(ALL) == 1
        first = LastJob(relay)
        assert slow.is_running.wait(MAX_WAIT)
        assert relay.retries.list()[0].is_running is (kind != "replay")
        for act in (relay.retries.retry, relay.retries.discard):
            assert act(ALL) == 0
            assert (LastJob(relay).totals(), LastJob(relay).skips()) == ({"skipped": 1}, ["running"])
        assert first.totals() == {"waiting": 1}
        slow.go_on.set()
        assert (first.final(), slow.calls) == ({"succeeded": 1}, 2)
    wait_until(lambda: column(engine, "SELECT running_until FROM zzol_relay_failure") == [None])


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_mark_is_renewed_while_its_attempt_runs(engine, start_consumer, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.failures.running_retries._RENEW_SECONDS", 0)
    slow = Slow()

    def handle(session: Any, event: Any) -> None:
        assert slow.succeeds()

    relay = start_consumer(handle)
    add_entry(redis_client, "A", 1)
    assert slow.is_running.wait(MAX_WAIT)
    execute(engine, "UPDATE zzol_relay_failure SET running_until = '2020-01-01'")
    wait_until(lambda: relay.retries.list()[0].is_running)
    slow.go_on.set()


def test_the_mark_of_a_process_that_has_died_expires(producer, engine, database):
    add_retry(database, 1, "KeyError: 1")
    execute(engine, "UPDATE zzol_relay_failure SET running_until = UTC_TIMESTAMP() + INTERVAL 1 HOUR")
    assert producer.retries.discard(ALL) == 0
    execute(engine, "UPDATE zzol_relay_failure SET running_until = UTC_TIMESTAMP() - INTERVAL 1 SECOND")
    assert producer.retries.discard(ALL) == 1


@ON_ONE_DATABASE
def test_a_first_attempt_touches_neither_marks_nor_jobs(engine, start_consumer, effects, monkeypatch):
    calls: list[Any] = []
    monkeypatch.setattr("zzol_relay.base.database.failed_attempts.FailedAttempts.mark_running", calls.append)
    monkeypatch.setattr("zzol_relay.base.database.job_items.update_by_key", lambda *arguments: calls.append(arguments))
    relay = start_consumer()
    record(relay, engine, [order("A", 1), order("A", 2), order("B", 3)])
    effects.wait_for(3)
    assert calls == []


def test_a_retry_of_the_outbox_gets_the_outcome_of_its_next_attempt(producer, engine):
    def fail() -> None:
        execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS'")
        producer.recover()

    outbox.record(producer, engine)
    fail()
    producer.retries.retry(ALL)
    first = LastJob(producer)
    assert first.totals() == {"waiting": 1}
    fail()
    producer.retries.retry(ALL)
    wait_until(producer.run_once)
    assert (first.totals(), LastJob(producer).totals()) == ({"failed": 1}, {"succeeded": 1})


def test_every_selected_letter_is_accounted_for(producer, engine):
    add_consumer_dead_letter(engine, 1, status="DISCARDED")
    add_consumer_dead_letter(engine, 2, event_id=None)
    add_consumer_dead_letter(engine, 3)
    add_consumer_dead_letter(engine, 4, replays=32_767)
    assert producer.consumer_dead_letters.replay([1, 2, 3, 4, 99]) == 2
    replay = LastJob(producer)
    assert replay.totals() == {"waiting": 2, "skipped": 3}
    assert sorted(replay.skips()) == ["discarded", "exhausted", "missing"]
    pending = PendingReplayStore(process_of(producer).database, producer.settings)
    list(pending.move(pending.new_job("discard", "bob"), [3]))
    assert [item.explanation for item in replay.results.items(replay.job, None, limit=9) if item.letter_id == 3] == [
        "by bob"
    ]


def test_marking_retries_together_ends_only_the_requests_for_earlier_attempts(producer, engine, database):
    for number in (1, 2):
        add_retry(database, number, "KeyError: 1")
    producer.retries.retry(ALL)
    execute(engine, "UPDATE zzol_relay_failure SET last_at = UTC_TIMESTAMP(6) WHERE channel = 'orders:o2'")
    assert len(FailedAttempts(database).mark_running("billing", [uuid.UUID(int=1), uuid.UUID(int=2)], 30)) == 2
    assert column(engine, "SELECT outcome FROM zzol_relay_job_item WHERE waits_for IS NULL") == ["unknown"]
    assert LastJob(producer).totals() == {"waiting": 1, "unknown": 1}


def test_an_attempt_of_release_1_11_has_an_unknown_outcome(producer, engine, database):
    """That release changes the letter and the retry, and nothing else."""
    add_consumer_dead_letter(engine, 1)
    producer.consumer_dead_letters.replay([1])
    first = LastJob(producer)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")
    producer.consumer_dead_letters.replay([1])
    assert (first.totals(), LastJob(producer).totals()) == ({"unknown": 1}, {"waiting": 1})

    add_retry(database, 2, "KeyError: 1")
    producer.retries.retry(ALL)
    assert LastJob(producer).totals() == {"waiting": 1}
    execute(engine, "UPDATE zzol_relay_failure SET last_at = UTC_TIMESTAMP(6)")
    assert LastJob(producer).totals() == {"unknown": 1}


@pytest.mark.extended
def test_the_cleanup_keeps_exact_totals_and_the_first_1000_letters(producer, engine):
    add_dead_letters(engine, ["KeyError: private", "OSError: private", "KeyError: other"] * 400)
    producer.consumer_dead_letters.discard(ALL)
    last = LastJob(producer)

    def groups() -> list[tuple[str, int]]:
        return [(group.cause, group.letters) for group in last.results.groups(last.job)]

    execute(engine, "UPDATE zzol_relay_job SET active_at = active_at - INTERVAL 2 DAY")
    for _ in range(2):
        producer.cleanup()
        assert (groups(), last.totals()) == ([("KeyError", 800), ("OSError", 400)], {"discarded": 1200})
        assert column(engine, "SELECT COUNT(*) FROM zzol_relay_job_item") == [1002]
        assert len(last.results.items(last.job, None, limit=2000)) == 1000
    execute(engine, "UPDATE zzol_relay_job SET active_at = active_at - INTERVAL 90 DAY")
    producer.cleanup()
    assert column(engine, "SELECT id FROM zzol_relay_job UNION SELECT job_id FROM zzol_relay_job_item") == []


@pytest.mark.extended
def test_events_are_handled_although_their_outcomes_cannot_be_stored(engine, make_relay, redis_server, redis_client):
    url = create_user(engine, "app", without="alembic")
    env = {"ZZOL_DATABASE_URL": engine.url.render_as_string(False), "ZZOL_REDIS_URL": redis_server.url}
    relay = make_relay(create_engine(url, poolclass=NullPool), [ORDERS], start=False, max_attempts=1, **FAST)

    @relay.consumer("billing", stream="orders")
    def handle(session: Any, event: Any) -> None:
        assert event.replayed

    with relay:
        add_entry(redis_client, "A", 1)
        wait_until(relay.consumer_dead_letters.count)
        execute(engine, f"REVOKE UPDATE ON zzol_relay_job_item FROM '{url.username}'@'127.0.0.1'")
        answer = run_cli("dead-letters", "replay", "--all", "--consumers", "--yes", "--wait", "1m", **env)
    assert (answer.code, "outcome is unknown for 1 event" in answer.err) == (1, True)
    assert column(engine, "SELECT outcome FROM zzol_inbox_event") == ["applied"]
    execute(engine, f"DROP USER '{url.username}'@'127.0.0.1'")
