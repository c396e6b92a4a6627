"""Events that Redis refuses, or that crash their poller."""

from typing import Any

import pytest
import redis
from sqlalchemy import Engine

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, before_sending, execute, record
from tests.support.streams import check_order, entries, entries_in_order, outbox_rows, statuses
from zzol_relay import Event, Relay
from zzol_relay.telemetry import Claimed, DeadLettered, Deferred, PublishFailed

pytestmark = pytest.mark.usefixtures("relay_tables")


class Killed(BaseException):
    """Ends a worker's round in the middle, as a signal does."""


def recover(worker: Relay, engine: Engine) -> int:
    """Recover the claims of a dead poller, as if they had expired."""
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) WHERE status = 'IN_PROGRESS'")
    return worker.recover()


@ON_ONE_DATABASE
def test_an_event_that_crashes_its_poller_becomes_a_dead_letter_alone(producer, worker, engine, facts):
    for code in "ABCDE":
        record(producer, engine, code, 40)
    killer = record(producer, engine, "K")[0]
    for code in "VWXYZ":
        record(producer, engine, code, 40)

    def die_at_the_killer(events: Any) -> None:
        if killer.event_id in [event.event_id for event in events]:
            raise Killed

    deaths = 0
    while "PENDING" in statuses(engine):
        try:
            with before_sending(die_at_the_killer):
                worker.run_once()
        except Killed:
            deaths += 1
            recover(worker, engine)
    assert statuses(engine) == {"DEAD_LETTER": 1, "PUBLISHED": 400}
    assert [fact.event_id for fact in facts.of(DeadLettered)] == [killer.event_id]
    assert deaths == 10
    assert max(row.retry_count for row in outbox_rows(engine) if row.channel != "room:K") <= 3


@pytest.mark.extended
def test_the_events_of_a_killed_poller_are_published_quickly(producer, worker, engine, redis_client, facts, claims):
    """In large batches, and not one by one."""
    for n in range(5):
        record(producer, engine, f"room {n}", 120)
    assert len(claims.claim().rows) == 500
    assert recover(worker, engine) == 500
    assert worker.run_once() == 600
    assert len(facts.of(Claimed)) <= 12
    assert "order" not in [fact.reason for fact in facts.of(Deferred)]
    check_order(entries(redis_client))


def poison(redis_client: redis.Redis, event: Event) -> None:
    redis_client.lpush(f"{KEY}:seen:{event.event_id}", "of the wrong type")


@ON_ONE_DATABASE
def test_a_refused_event_becomes_a_dead_letter_while_the_others_go_on(producer, worker, engine, redis_client, facts):
    """After ten attempts. Its channel goes on without it."""
    events = record(producer, engine, "A", 3)
    poison(redis_client, events[1])
    record(producer, engine, "B")
    for _ in range(40):
        worker.run_once()
        execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) WHERE status = 'PENDING'")
    assert statuses(engine) == {"PUBLISHED": 3, "DEAD_LETTER": 1}
    dead = outbox_rows(engine)[1]
    assert (dead.retry_count, dead.sequence) == (10, 2)
    assert "WRONGTYPE" in dead.last_error
    assert [fact.retry_count for fact in facts.of(PublishFailed)] == list(range(1, 10))
    found = entries_in_order(redis_client)
    assert [e.sequence for e in found if e.subject == "room:A"] == [1, 3]


@pytest.mark.extended
def test_a_replayed_row_keeps_its_number_until_it_is_published(producer, engine, redis_client, make_worker, claims):
    """If the reply of Redis is lost, the event is sent again with the same number, and Redis ignores it."""
    worker = make_worker(max_attempts=1)
    (dead,) = record(producer, engine)
    poison(redis_client, dead)
    worker.run_once()
    redis_client.delete(f"{KEY}:seen:{dead.event_id}")
    worker.dead_letters.replay([dead.event_id])
    claim = claims.claim()
    first_mode = claim.rows[0].mode.value
    claims.release(claim.token, [claim.rows[0].id], 0)
    again = claims.claim()
    assert (first_mode, again.rows[0].mode.value) == ("replay", "replay")
    assert again.rows[0].replays == 1
