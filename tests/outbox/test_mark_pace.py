"""A process that keeps committing marks its rows twice a second, unless somebody needs a mark."""

from types import SimpleNamespace

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import STREAMS, record
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import Event, Stream
from zzol_relay.outbox import mark_throttle
from zzol_relay.outbox.mark_throttle import MarkThrottle
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.testing import run_relay_once


class Clock:
    """The time of ``mark_throttle``, and its ``threading.Event``, whose waits take no real time."""

    def __init__(self):
        self.now = 100.0
        self.is_set = False

    def set(self):
        self.is_set = True

    def clear(self):
        self.is_set = False

    def wait(self, seconds):
        self.now += 0 if self.is_set else seconds


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(mark_throttle, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(mark_throttle, "threading", SimpleNamespace(Event=lambda: clock))
    return clock


def is_durable(stream):
    return stream == "chat"


def waits(pace, clock, count):
    found = []
    for _ in range(count):
        began = clock.now
        pace.wait()
        found.append(clock.now - began)
    return found


def test_the_first_markings_after_a_quiet_time_do_not_wait(clock):
    pace = MarkThrottle(is_durable, poller_delay=2.0)
    assert waits(pace, clock, 13) == [0] * 10 + [0.5] * 3
    clock.now += 3600
    assert waits(pace, clock, 11) == [0] * 10 + [0.5]


@pytest.mark.parametrize(
    ("channel", "transaction", "poller_delay", "expected"),
    [("room:A", 0.4, 2.0, 0.5), ("chat:A", 0.0, 2.0, 0), ("room:A", 0.6, 2.0, 0), ("room:A", 0.0, 0.9, 0)],
)
def test_durable_streams_and_rows_that_the_poller_would_take_do_not_wait(
    channel, transaction, poller_delay, expected, clock
):
    pace = MarkThrottle(is_durable, poller_delay)
    waits(pace, clock, 10)
    pace.sent([OutgoingEvent(1, Event(channel, "said"), b"", "key", recorded_at=clock.now - transaction)])
    assert waits(pace, clock, 1) == [expected]


def test_hurried_markings_do_not_delay_later_ones(clock):
    pace = MarkThrottle(is_durable, poller_delay=2.0)
    for _ in range(100):
        pace.request_flush()
        pace.wait()
    assert waits(pace, clock, 2) == [0.5, 0.5]


@pytest.fixture
def busy(engine, make_relay, relay_tables, monkeypatch):
    """A relay whose next marking would wait for an hour."""
    monkeypatch.setattr(mark_throttle, "MARK_INTERVAL_SECONDS", 3600.0)
    monkeypatch.setattr(mark_throttle, "_MAX_BURST_UPDATES", 0)
    relay = make_relay(engine, STREAMS, worker=False, poller_delay=8000.0, dedup_window=9000.0, commit_wait=30.0)
    record(relay, engine)
    record(relay, engine)
    assert statuses(engine) == {"PENDING": 2}
    return relay


@ON_ONE_DATABASE
@pytest.mark.parametrize("need", [lambda relay: relay.stop(), run_relay_once], ids=["stop", "run_relay_once"])
def test_a_stop_and_a_test_do_not_wait(need, busy, engine):
    need(busy)
    assert statuses(engine) == {"PUBLISHED": 2}


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_event_whose_channel_redis_has_forgotten_does_not_wait(busy, engine, redis_client):
    assert redis_client.delete(*redis_client.keys("*room:A*"))
    record(busy, engine)
    wait_until(lambda: [entry.sequence for entry in entries(redis_client)] == [1, 2, 3])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_stream_that_only_another_process_declares_as_durable_does_not_wait(busy, engine, make_relay):
    make_relay(engine, [Stream(name="room", retention=0, durable=True)], worker=False)
    wait_until(lambda: busy._process.streams.is_durable("room"))
    record(busy, engine)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 3})


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_hurry_also_holds_for_the_rows_behind_a_full_batch(busy, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.outbox.after_commit.BATCH", 4)
    record(busy, engine, count=4)
    busy.run_once()
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 6})
