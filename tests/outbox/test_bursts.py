"""One stream's burst of timers, or its large commit, doesn't delay other streams."""

import threading
from datetime import timedelta

import pytest
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import before_sending, column
from tests.support.streams import values
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import Event, Stream
from zzol_relay.outbox import after_commit
from zzol_relay.outbox.scheduled.sql import due_events
from zzol_relay.telemetry import Deferred

# The underscore would match any character in a LIKE pattern.
STREAMS = [Stream(name=name, retention=0) for name in ("push_1", "push-1", "mail", "room")]
BATCH = 10


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(due_events, "BATCH", BATCH)
    monkeypatch.setattr("zzol_relay.outbox.scheduled.scheduled_events.BATCH", BATCH)
    monkeypatch.setattr(after_commit, "BATCH", BATCH)


def fire(relay, engine, channels):
    """Let a timer fall due in each of the channels, in this order. Return their numbers in the order of recording."""
    with Session(engine) as session, session.begin():
        for number, channel in enumerate(channels):
            relay.record(session, channel, str(number), at=timedelta(0))
    relay._process.scheduled.run_once(always=True)
    return [int(number) for number in column(engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id")]


def check_two_bursts(relay, engine):
    channels = [*15 * ["push_1:A", "push_1"], *15 * ["mail:A", "mail:B"], "push-1:A", "push-1:A", "push_1:A"]
    recorded = fire(relay, engine, channels)
    assert {60, 61} <= set(recorded[:BATCH])
    for channel in set(channels):
        scheduled = [number for number, each in enumerate(channels) if each == channel]
        assert [number for number in recorded if channels[number] == channel] == scheduled


def test_timers_overtake_the_bursts_of_other_streams(small_batches, engine, relay_tables, make_relay):
    check_two_bursts(make_relay(engine, STREAMS, start=False), engine)


@pytest.mark.extended
def test_timers_overtake_bursts_on_sqlite(small_batches, sqlite_engine, make_relay):
    check_two_bursts(make_relay(sqlite_engine, STREAMS, start=False), sqlite_engine)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_slow_search_is_not_repeated_for_each_batch(small_batches, engine, relay_tables, make_relay, monkeypatch):
    delays = []
    monkeypatch.setattr(due_events, "throttle_delay", lambda *_, max_delay: delays.append(max_delay) or max_delay)
    assert fire(make_relay(engine, STREAMS, start=False), engine, 40 * ["mail:A"]) == list(range(40))
    assert len(delays) == 1


def commit(relay, engine, events):
    with Session(engine) as session, session.begin():
        relay.record_all(session, events)


@ON_ONE_DATABASE
def test_a_commit_overtakes_a_full_queue(small_batches, engine, relay_tables, make_relay, redis_client, monkeypatch):
    monkeypatch.setattr(after_commit, "QUEUE_LIMIT", 50)
    relay = make_relay(engine, STREAMS, worker=False, commit_wait=0)
    sent = []
    may_send = threading.Event()

    def hold(events):
        sent.extend(row.event.stream for row in events)
        may_send.wait(MAX_WAIT)

    with before_sending(hold):
        commit(relay, engine, [Event("mail:A", "t")])
        wait_until(lambda: sent)
        commit(relay, engine, [Event("room:A", "t", number) for number in range(50)])
        commit(relay, engine, [Event("mail:A", "t")])
        may_send.set()
        wait_until(lambda: len(values(redis_client)) == 50)
    assert "mail" in sent[1 : 1 + BATCH]
    assert values(redis_client) == list(range(50))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_only_the_full_stream_of_a_commit_overflows(engine, relay_tables, make_relay, redis_client, monkeypatch):
    monkeypatch.setattr(after_commit, "QUEUE_LIMIT", 3)
    relay = make_relay(engine, STREAMS, worker=False)
    commit(relay, engine, [*(Event(f"mail:{number}", "t") for number in range(4)), Event("room:A", "t", 1)])
    assert values(redis_client) == [1]
    assert [(fact.reason, len(fact.event_ids)) for fact in relay.facts.of(Deferred)] == [("overflow", 4)]
