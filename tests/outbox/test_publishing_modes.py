"""Well-known bugs of publishing events. Each test shows the bug in naive code, and that the relay does not have it."""

from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, STREAMS, before_sending, column, execute, record
from tests.support.streams import entries, statuses
from zzol_relay import Relay
from zzol_relay.core.telemetry import Settled

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

NAIVE_STREAM = "naive"
INSERT = text("INSERT INTO naive_room (code) VALUES ('A')")


@pytest.fixture(autouse=True)
def rooms(engine: Engine) -> None:
    execute(engine, "CREATE TABLE naive_room (id INT AUTO_INCREMENT PRIMARY KEY, code VARCHAR(8))")


def test_publishing_before_the_commit_invents_events(engine, make_relay, redis_client, session):
    relay: Relay = make_relay(engine, STREAMS, worker=False)
    session.execute(INSERT)
    redis_client.xadd(NAIVE_STREAM, {"type": "room.created"})
    relay.record(session, "room:A", "room.created")
    session.rollback()
    assert column(engine, "SELECT id FROM naive_room") == []
    assert redis_client.xlen(NAIVE_STREAM) == 1, "the naive ghost"
    assert entries(redis_client) == []


def test_publishing_after_the_commit_loses_events_in_an_outage(engine, make_relay, own_redis, facts):
    relay: Relay = make_relay(engine, STREAMS, redis_url=own_redis.url)
    own_redis.kill()
    with redis.Redis(port=own_redis.port, decode_responses=True, retry=Retry(NoBackoff(), 0)) as client:
        with Session(engine) as session:
            session.execute(INSERT)
            relay.record(session, "room:A", "room.created")
            session.commit()
        with pytest.raises(redis.ConnectionError):
            client.xadd(NAIVE_STREAM, {"type": "room.created"})
        own_redis.start()
        facts.wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})
        assert client.xlen(NAIVE_STREAM) == 0, "the naive event is lost"
        assert [entry.type for entry in entries(client)] == ["room.created"]


@pytest.mark.parametrize(("mode", "found"), [("polling", ["direct", "recorded"]), ("hybrid", ["recorded", "direct"])])
def test_with_polling_alone_a_direct_event_overtakes_a_recorded_one(mode, found, engine, make_relay, redis_client):
    relay: Relay = make_relay(engine, STREAMS, worker=False, mode=mode)
    with Session(engine) as session, session.begin():
        relay.record(session, "room:A", "recorded")
    redis_client.xadd(KEY, {"id": "1", "type": "direct", "data": "1"})
    relay.run_once()
    assert [entry.type for entry in entries(redis_client)] == found


def test_a_row_cannot_be_marked_in_the_after_commit_hook(engine, make_relay, facts, session):
    """The transaction of the session has ended there."""

    @event.listens_for(session, "after_commit")
    def mark(hooked: Session) -> None:
        with pytest.raises(InvalidRequestError):
            hooked.execute(text("UPDATE naive_room SET code = 'DONE'"))

    session.execute(INSERT)
    session.commit()
    assert column(engine, "SELECT code FROM naive_room") == ["A"], "the naive mark is lost"

    record(make_relay(engine, STREAMS, worker=False), engine)
    facts.wait_for(Settled)
    assert statuses(engine) == {"PUBLISHED": 1}


def test_a_poller_does_not_publish_an_event_that_is_being_published_after_its_commit(
    engine, make_relay, redis_client, facts
):
    """SKIP LOCKED does not help, because the publisher holds no lock. ``poller_delay`` and the Redis script do."""
    relay: Relay = make_relay(engine, STREAMS, worker=False)
    # Redis learns the script from this event, so the next one is sent only once.
    record(relay, engine)
    facts.wait_for(Settled)
    polled: list[int] = []

    def poll_meanwhile(events: Any) -> None:
        for row in column(engine, "SELECT id FROM zzol_outbox_event WHERE status = 'PENDING' FOR UPDATE SKIP LOCKED"):
            redis_client.xadd(NAIVE_STREAM, {"row": row})
        polled.append(relay.run_once())
        redis_client.xadd(NAIVE_STREAM, {"row": events[0].id})

    with before_sending(poll_meanwhile):
        record(relay, engine)
    assert redis_client.xlen(NAIVE_STREAM) == 2, "the naive duplicate"
    assert polled == [0]
    # If publishing takes longer than poller_delay, the script still prevents a duplicate.
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', due_at = UTC_TIMESTAMP(6)")
    relay.run_once()
    assert len(entries(redis_client)) == 2
