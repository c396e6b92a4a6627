"""Operators see events that are failing before they are dead letters, and can retry or discard them."""

import re
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support import outbox
from tests.support.cli import run_cli
from tests.support.consumers import group_is_done, inbox, order, record, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, InboundEvent, RejectedError, Relay, Retry

pytestmark = pytest.mark.usefixtures("relay_tables")

NOT_BY_ITSELF: dict[str, Any] = {"retry_delay": 600.0, "retry_delay_max": 600.0}
ALL = DeadLetterFilter()


def refuse_one(session: Session, event: InboundEvent) -> None:
    write(session, event)
    if event.data == 1:
        raise LookupError("no such customer")


def the_retry(relay: Relay, attempts: int = 1) -> Retry:
    wait_until(lambda: [each.attempts for each in relay.retries.list()] == [attempts])
    return relay.retries.list()[0]


@pytest.mark.extended
def test_a_failure_of_a_consumer_is_listed_until_it_is_a_dead_letter(engine, start_consumer, effects):
    relay = start_consumer(refuse_one, max_attempts=3, worker=True, **NOT_BY_ITSELF)
    event, _ = record(relay, engine, [order("A", 1), order("B", 2)])
    retry = the_retry(relay)
    assert (retry.consumer, retry.event_id, retry.channel) == ("billing", event.event_id, "orders:A")
    assert retry.last_error == "LookupError: no such customer"
    assert retry.location.endswith("in refuse_one")
    assert retry.next_at - retry.last_at >= timedelta(seconds=300)
    assert "retries" in [finding.name for finding in relay.diagnose()]

    assert relay.retries.retry([retry.id]) == 1
    again = the_retry(relay, attempts=2)
    assert again.attempt_times == (retry.last_at, again.last_at)
    assert relay.retries.retry(ALL) == 1
    wait_until(relay.consumer_dead_letters.count)
    assert relay.retries.list() == []
    assert [(each.status, each.attempts) for each in relay.events.failures(event.event_id)] == [("DEAD_LETTER", 3)]
    relay.consumer_dead_letters.discard(ALL)
    assert relay.events.failures(event.event_id)[0].status == "DISCARDED"


@pytest.mark.extended
def test_a_retry_ends_when_another_process_succeeds(engine, start_consumer, effects):
    with_bug = start_consumer(refuse_one, **NOT_BY_ITSELF)
    record(with_bug, engine, [order("A", 1)])
    retry = the_retry(with_bug)
    with_bug.stop()
    fixed = start_consumer(worker=True)
    fixed.retries.retry([retry.id])
    effects.wait_for(1)
    assert (fixed.retries.list(), fixed.retries.discard([retry.id])) == ([], 0)
    wait_until(lambda: outbox.column(engine, "SELECT status FROM zzol_relay_failure") == ["ENDED"])


@pytest.mark.extended
@pytest.mark.parametrize("on_gap", ["apply", "wait"])
def test_a_consumer_skips_a_discarded_event(on_gap, engine, start_consumer, effects, redis_client):
    relay = start_consumer(refuse_one, declare={"on_gap": on_gap}, consumer_gap_wait=600.0, **NOT_BY_ITSELF)
    record(relay, engine, [order("A", 1), order("A", 2)])
    assert relay.retries.discard([the_retry(relay).id]) == 1
    assert relay.retries.list() == []
    wait_until(lambda: group_is_done(redis_client))
    assert (effects.of("A"), inbox(engine)) == ([2], {"discarded": 1, "applied": 1})


@ON_ONE_DATABASE
def test_no_stored_error_has_the_payload(engine, start_consumer, effects):
    def handle(session: Session, event: InboundEvent) -> None:
        if event.replayed:
            raise RejectedError(f"no user {event.data['mail']}")
        session.execute(text("INSERT INTO effect (number) VALUES (:mail)"), event.data)

    relay = start_consumer(handle, max_attempts=2)
    (event,) = record(relay, engine, [order("A", {"mail": "ann@example.org"})])
    wait_until(relay.consumer_dead_letters.count)
    stored = f"{relay.consumer_dead_letters.list()[0].last_error} {relay.events.failures(event.event_id)}"
    assert "Incorrect integer value: '<data>'" in stored
    assert "ann@" not in stored
    relay.consumer_dead_letters.replay(ALL)
    wait_until(lambda: outbox.column(engine, "SELECT reason FROM zzol_inbox_event") == ["no user <data>"])


@pytest.mark.extended
@pytest.mark.parametrize(("action", "published"), [("retry", [1, 2]), ("discard", [2])])
def test_an_event_that_redis_refuses(action, published, engine, make_relay, producer, redis_client):
    first, _ = outbox.record(producer, engine, count=2)
    obstacle = f"{outbox.KEY}:seen:{first.event_id}"
    redis_client.lpush(obstacle, "of the wrong type")
    relay = make_relay(engine, [], **NOT_BY_ITSELF)
    retry = the_retry(relay)
    assert (retry.consumer, retry.event_id, retry.last_error[:9]) == ("", first.event_id, "WRONGTYPE")
    postponed = "SELECT COUNT(*) FROM zzol_outbox_event WHERE due_at > UTC_TIMESTAMP() + INTERVAL 100 SECOND"
    wait_until(lambda: outbox.column(engine, postponed) == [2])
    redis_client.delete(obstacle)
    assert getattr(relay.retries, action)([retry.id]) == 1
    wait_until(lambda: [entry.sequence for entry in entries(redis_client)] == published)
    wait_until(lambda: relay.retries.list() == [])


@pytest.mark.extended
def test_an_event_of_a_dead_poller_is_listed_and_not_discarded_while_it_is_claimed(engine, producer):
    outbox.record(producer, engine)
    claim = "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS'"
    outbox.execute(engine, claim)
    assert producer.recover() == 1
    assert the_retry(producer).last_error == "its poller died or hung"
    outbox.execute(engine, claim)
    assert producer.retries.discard(ALL) == 0


@pytest.mark.extended
def test_an_event_is_not_discarded_before_those_in_front_of_it(engine, producer):
    """The event behind it would overtake them."""
    outbox.record(producer, engine, count=2)
    outbox.execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS'")
    producer.recover()
    first, second = producer.retries.list()
    assert producer.retries.discard([second.id]) == 0
    assert producer.events.history(second.event_id).audit == []
    assert producer.retries.discard([second.id, first.id]) == 2


@pytest.mark.extended
def test_equal_errors_are_one_group_and_move_together(engine, producer):
    outbox.record(producer, engine, count=6)
    outbox.make_dead(engine, "sequence <= 3", "no room 17", ago=600)
    outbox.make_dead(engine, "sequence = 4", "no room 2048")
    outbox.make_dead(engine, "sequence > 4", "no room 17 för Zoë")
    large, small = producer.dead_letters.groups()
    assert [(each.count, each.error) for each in (large, small)] == [(4, "no room #"), (2, "no room 17 för Zoë")]
    assert large.last_seen - large.first_seen >= timedelta(seconds=600)
    assert producer.dead_letters.discard(DeadLetterFilter(group=large.id)) == 4
    assert producer.dead_letters.groups() == [small]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_command_line(engine, database_url, redis_server, start_consumer, effects):
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    relay = start_consumer(refuse_one, **NOT_BY_ITSELF)
    record(relay, engine, [order("A", 1)])
    the_retry(relay)
    number, consumer, event_id, *_ = run_cli("retries", "list", **env).rows[1]
    assert consumer == "billing"
    assert 'raise LookupError("no such customer")' in run_cli("find", event_id, **env).out
    assert run_cli("retries", "now", number, **env).out == "retried 1\n"
    the_retry(relay, attempts=2)
    discard = ("retries", "discard", "--all", "--group", run_cli("retries", "errors", **env).rows[1][0])
    assert run_cli(*discard, **env).code == 2, "it needs a confirmation"
    assert run_cli(*discard, "--yes", **env).out == "discarded 1\n"
    assert run_cli("retries", "now", "--all", **env).code == 1


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_dashboard_says_how_many_a_filter_spares(engine, start_consumer, admin):
    relay = start_consumer(declare={"types": ["order.other"], "unknown": "leave"})
    record(relay, engine, [order("A", 1)])
    the_retry(relay)
    question = admin.query("/retries/preview", {"do": "discard-matching"}).text
    assert "Nothing to discard" in question
    assert "This keeps 1 event that is only waiting for a newer version" in question


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_dashboard_discards_nothing_that_failed_after_its_question(engine, producer, admin):
    def fail(channel: str) -> None:
        outbox.record(producer, engine, channel)
        outbox.execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS' WHERE status = 'PENDING'")
        producer.recover()

    fail("A")
    question = admin.query("/retries/preview", {"do": "discard-matching"}).text
    assert producer.run_once() == 1
    fail("B")
    job = admin.post("/retries/act", re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', question)).place
    wait_until(lambda: "Nothing was discarded." in admin.get(job).text)
    assert the_retry(producer).channel == "room:B"
    assert admin.get("/retries?consumer=%C3%BC").status == 400
