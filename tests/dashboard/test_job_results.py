"""The result of a whole replay or retry, and the page of its job."""

import re
import uuid
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import delete, update

from tests.support.consumers import add_entry
from tests.support.databases import TABLES
from tests.support.outbox import add_consumer_dead_letter, execute, make_dead, record
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.operations.job_results import JobTracker

pytestmark = pytest.mark.usefixtures("relay_tables")

TAG = "0-abcdefabcdef"
DEAD = TABLES.inbox_dead_letter


def totals(page: str) -> dict[str, int]:
    found = re.findall(r'data-outcome="(\w+)">(?:<a [^>]+>)?([\d,]+)', page)
    return {name: int(number.replace(",", "")) for name, number in found}


def counts(relay: Any) -> dict[Any, int]:
    return dict(JobTracker(relay._process.database, TAG, above=0).refresh().counts)


def replay_all(admin: Any, number: int) -> str:
    place = admin.post("/dead-letters/act", {"do": "replay-matching", "expected": str(number)}).place
    wait_until(lambda: 'data-state="done"' in admin.get(place).text)
    return place


def test_failures_beyond_the_first_page_are_counted_and_listed(producer, engine, admin, visit, monkeypatch):
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.BATCH", 35)
    events = record(producer, engine, "A", 120)
    make_dead(engine)
    place = replay_all(admin, 120)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED' WHERE sequence <= 55")
    make_dead(engine, "sequence > 60")
    assert "Done." not in admin.get(place).text
    other_process = visit()
    other_process.log_in()
    for visitor in (admin, other_process):
        assert totals(visitor.get(place).text) == {"succeeded": 55, "failed": 60, "waiting": 5}
        pages = "".join(visitor.get(f"{place}?only=failed&page={number}").text for number in (1, 2))
        listed = re.findall(r'/events/([0-9a-f-]{36})"', pages)
        assert sorted(listed) == sorted(str(event.event_id) for event in events[60:])
    assert admin.get(f"{place}?only=nonsense").status == 400


@pytest.mark.extended
def test_a_job_is_not_done_until_each_batch_was_counted(producer, engine, admin, monkeypatch):
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.BATCH", 1)
    monkeypatch.setattr("zzol_relay.operations.job_results._BATCHES_PER_REFRESH", 0)
    record(producer, engine, "A", 3)
    make_dead(engine)
    place = replay_all(admin, 3)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PUBLISHED'")
    monkeypatch.setattr("zzol_relay.operations.job_results._BATCHES_PER_REFRESH", 2)
    page = admin.get(place).text
    assert "Still counting the results: 1 event not checked" in page
    assert "Done." not in page
    assert "data-poll" in page
    assert "Done." in admin.get(place).text


def test_batches_are_found_behind_many_other_audit_entries(producer, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.operations.job_results._AUDIT_SCAN_LIMIT", 4)
    for number in range(1, 13):
        add_consumer_dead_letter(engine, number)
        producer.consumer_dead_letters.replay([number], tag=TAG if number in (1, 4, 12) else "other")
    tracker = JobTracker(producer._process.database, TAG, above=0)
    assert not tracker.refresh().is_complete
    assert tracker.refresh(everything=True).counts == {"waiting": 3}


def test_only_events_that_the_job_has_moved_are_counted(producer, engine):
    add_consumer_dead_letter(engine, 1, status="DONE")
    add_consumer_dead_letter(engine, 2, event_id=None)
    add_consumer_dead_letter(engine, 3)
    add_consumer_dead_letter(engine, 4)
    assert producer.consumer_dead_letters.replay([1, 2, 3, 4, 99], tag=TAG) == 3
    with engine.begin() as connection:
        connection.execute(update(DEAD).where(DEAD.c.id == 3).values(status="DISCARDED"))
        connection.execute(delete(DEAD).where(DEAD.c.id == 4))
    assert counts(producer) == {"waiting": 1, "discarded": 1, "deleted": 1}


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["consumer_dead_letters", "retries"])
def test_the_outcomes_of_a_real_consumer(start_consumer, redis_client, kind):
    is_fixed = False

    def handle(session: Any, event: Any) -> None:
        if not is_fixed or event.key == "fails":
            raise RetryLater(after=300) if kind == "retries" else ValueError("no")
        if event.key == "rejects":
            raise RejectedError("too late")

    relay = start_consumer(handle, max_attempts=1)
    for key in ("works", "fails", "rejects"):
        add_entry(redis_client, key, 1)
    failed = getattr(relay, kind)
    wait_until(lambda: failed.count() == 3)
    is_fixed = True
    try_again = failed.retry if kind == "retries" else failed.replay
    assert try_again(DeadLetterFilter(), tag=TAG) == 3
    wait_until(lambda: counts(relay) == {"succeeded": 1, "failed": 1, "rejected": 1})


def test_a_retry_of_the_outbox_waits_until_its_next_attempt(producer, engine):
    def fail() -> None:
        execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS'")
        producer.recover()

    record(producer, engine)
    fail()
    producer.retries.retry(DeadLetterFilter(), tag=TAG)
    assert counts(producer) == {"waiting": 1}
    fail()
    assert counts(producer) == {"failed": 1}
    wait_until(producer.run_once)
    assert counts(producer) == {"succeeded": 1}


def test_a_history_says_if_it_has_not_searched_enough_of_the_audit(producer, engine):
    (event,) = record(producer, engine)
    for _ in range(3):
        producer.dead_letters.replay([uuid.UUID(int=1)])
    assert producer.events.history(event.event_id, audited=3).audit_complete
    history = producer.events.history(event.event_id, audited=2)
    assert not history.audit_complete
    with engine.begin() as connection:
        connection.execute(update(TABLES.audit).values(at=history.record.created_at - timedelta(hours=1)))
    assert producer.events.history(event.event_id, audited=2).audit_complete


@pytest.mark.extended
def test_a_queued_replay_names_its_stopped_consumers(engine, database, admin):
    for number, consumer in enumerate(("billing", "mail", "ranking"), 1):
        add_consumer_dead_letter(engine, number, consumer=consumer, channel="room:ABCD")
    heartbeat = {"interval": 600, "declared": {"consumers": {"mail": "skip"}}}
    InstanceStore(database).beat(bytes(16), "box", "1", "worker", "closed", heartbeat)
    place = admin.post("/consumer-dead-letters/act", {"do": "replay-matching", "expected": "3"}).place
    wait_until(lambda: 'data-state="done"' in admin.get(place).text)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DONE' WHERE consumer = 'ranking'")
    page = admin.get(place).text
    assert "of 3 queued" in page
    assert re.findall(r"No process is running consumer (\w+)", page) == ["billing"]
    assert ">mail</td>" in page
    assert page.count(">room:ABCD</td>") == 3


def test_after_the_cleanup_a_job_shows_no_misleading_totals(producer, engine, admin):
    for number in (1, 2, 3):
        add_consumer_dead_letter(engine, number)
    producer.consumer_dead_letters.replay([1, 2, 3], tag=TAG)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER' WHERE id = 3")
    execute(engine, "DELETE FROM zzol_inbox_dead_letter WHERE id < 3")
    page = admin.get(f"/jobs/{TAG}").text
    assert "result is no longer known" in page
    assert totals(page) == {}
    assert "Show the failures" in page
    assert "none ·" not in admin.get(f"/jobs/{TAG}?only=succeeded").text
