"""What publishing after the commit adds to polling, and how the two keep out of each other's way."""

from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, STREAMS, before_sending, column, execute, record
from tests.support.streams import entries, statuses
from zzol_relay import Relay
from zzol_relay.telemetry import Settled

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

NAIVE_STREAM = "naive"
INSERT = text("INSERT INTO naive_room (code) VALUES ('A')")


@pytest.fixture(autouse=True)
def rooms(engine: Engine) -> None:
    execute(engine, "CREATE TABLE naive_room (id INT AUTO_INCREMENT PRIMARY KEY, code VARCHAR(8))")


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


@pytest.mark.extended
def test_a_poller_does_not_publish_an_event_that_is_being_published_after_its_commit(
    engine, make_relay, redis_client, facts
):
    """SKIP LOCKED does not help, because the publisher holds no lock. ``poller_delay`` and the Redis script do."""
    relay: Relay = make_relay(engine, STREAMS, worker=False, poller_delay=60.0)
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
