"""``pass_time``: scheduled events, recurring events and retries happen as if the time had passed."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from zzol_relay import ConfigurationError, RetryLater, Stream
from zzol_relay.testing import pass_time, recorded_events, run_consumers, set_time, stream_entries

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

TIMEOUT = 50


@pytest.fixture
def relay(engine, make_relay):
    return make_relay(engine, [Stream(name="room", groups=True)], start=False)


@pytest.fixture
def schedule(relay, engine):
    def after(seconds, type, channel="room:A"):
        with relay.begin(engine) as connection:
            return relay.record(connection, channel, type, at=timedelta(seconds=seconds))

    return after


def renewing(relay, seconds):
    """A consumer that starts the timer "tick" again. Returns the list of the types that it has handled."""
    handled = []

    @relay.consumer("timers", stream="room")
    def renew(session, event):
        handled.append(event.type)
        if event.type == "tick":
            relay.record(session, event.channel, "tick", at=timedelta(seconds=seconds))

    return handled


@pytest.mark.release
@pytest.mark.parametrize("started", [False, True], ids=["not started", "started"])
def test_two_calls_of_20_fire_a_timer_of_30_once_although_it_renews_itself(relay, schedule, started):
    handled = renewing(relay, 30 * 60)
    if started:
        relay.start()
    schedule(30 * 60, "tick")
    counts = []
    for _ in range(3):
        asyncio.run(pass_time(relay, 20 * 60, timeout=TIMEOUT))
        counts.append(len(handled))
    assert counts == [0, 1, 2]


async def test_timers_fire_in_the_order_of_their_times_up_to_the_last_moment(relay, schedule):
    handled = renewing(relay, 100)
    schedule(250, "between", "room:B")
    schedule(100, "tick")
    schedule(400, "late", "room:B")
    await pass_time(relay, 300, timeout=TIMEOUT)
    assert handled == ["tick", "tick", "between", "tick"]


@pytest.mark.release
@pytest.mark.parametrize("started", [False, True], ids=["not started", "started"])
def test_time_stands_still_while_a_handler_works(relay, schedule, started):
    """The timers are shorter than their handlers take."""
    handled = []

    @relay.consumer("timers", stream="room")
    def play(session, event):
        handled.append(event.type)
        if event.type == "begin":
            relay.record(session, event.channel, "end", at=timedelta(milliseconds=35))
        if "end" not in handled:
            relay.record(session, event.channel, "tick", at=timedelta(milliseconds=10))
        time.sleep(0.04)

    if started:
        relay.start()
    schedule(1000, "begin")
    asyncio.run(pass_time(relay, 2000, timeout=TIMEOUT))
    assert handled == ["begin", "tick", "tick", "tick", "end", "tick"]


@pytest.mark.extended
async def test_a_timer_that_renews_itself_without_a_delay_ends_in_the_timeout(relay, schedule):
    renewing(relay, 0)
    schedule(100, "tick")
    with pytest.raises(AssertionError, match=r"not done after 0\.5 s"):
        await pass_time(relay, 100, timeout=0.5)


@pytest.mark.extended
async def test_timers_fire_by_themselves_again_afterwards(relay, schedule):
    await pass_time(relay, 1, timeout=TIMEOUT)
    schedule(0.001, "later")
    await until(lambda: relay.run_once())


@pytest.mark.extended
async def test_a_timer_that_a_handler_cancels_does_not_fire(relay, schedule):
    schedule(100, "answered")
    timeout = schedule(200, "expired")
    relay.consumer("rounds", stream="room")(lambda session, event: relay.cancel(session, timeout.event_id))
    await pass_time(relay, 300, timeout=TIMEOUT)
    assert [entry.type for entry in stream_entries(relay, "room")] == ["answered"]


@pytest.mark.extended
async def test_a_named_timer_that_renews_itself_fires_on_time(relay, engine):
    def start_turn(session, event=None):
        relay.record(session, "room:A", "time_up", at=timedelta(seconds=100), name="turn")

    relay.consumer("turns", stream="room")(start_turn)
    with relay.begin(engine) as connection:
        start_turn(connection)
    await pass_time(relay, 250, timeout=TIMEOUT)
    assert len(stream_entries(relay, "room")) == 2


@pytest.mark.extended
async def test_pass_time_needs_no_consumer(relay, schedule):
    schedule(100, "first")
    schedule(100, "second")
    await pass_time(relay, 100, timeout=TIMEOUT)
    assert [entry.type for entry in stream_entries(relay, "room")] == ["first", "second"]


@pytest.mark.extended
async def test_a_handler_that_fails_fails_the_test(relay, schedule):
    relay.consumer("broken", stream="room")(lambda session, event: 1 / 0)
    schedule(100, "tick")
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        await pass_time(relay, 100, timeout=TIMEOUT)


@pytest.mark.extended
async def test_a_locked_channel_is_named_as_the_cause(relay, engine, schedule, monkeypatch):
    monkeypatch.setattr("zzol_relay.testing.timers.run_relay_once", lambda relay, timeout: None)
    schedule(100, "tick")
    with relay.begin(engine) as connection:
        relay.record_now(connection, "room:A", "moved")
        with pytest.raises(AssertionError, match="an open transaction holds its channel"):
            await pass_time(relay, 100, timeout=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf")])
async def test_time_passes_only_forwards(relay, seconds):
    with pytest.raises(ConfigurationError, match="seconds: "):
        await pass_time(relay, seconds)


STARTED = pytest.mark.parametrize("started", [False, True], ids=["not started", "started"])


@STARTED
def test_timers_recurring_events_and_retries_share_one_clock_across_calls(relay, schedule, started):
    handled = []
    relay.recurring("room:day", "reset", cron="0 0 * * *", timezone="Asia/Seoul")

    @relay.consumer("all", stream="room")
    def handle(session, event):
        handled.append(event.type)
        if event.type == "reset":
            assert event.occurred_at == datetime(2030, 1, 1, 15, tzinfo=UTC)
        if handled == ["flaky"]:
            raise RetryLater(after="30m")

    if started:
        relay.start()
    schedule(165 * 60, "flaky")
    schedule(5 * 3600, "late", "room:B")
    seen = []
    for duration in ("179m", "1m", "14m", "10h"):
        asyncio.run(pass_time(relay, duration, timeout=TIMEOUT))
        seen.append(len(handled))
    assert (handled, seen) == (["flaky", "reset", "flaky", "late"], [1, 2, 2, 4])


@pytest.mark.extended
@pytest.mark.parametrize("source", ["test clock", "real clock"])
async def test_a_retry_can_wait_for_a_time(relay, schedule, source):
    calls = []

    @relay.consumer("all", stream="room")
    def handle(session, event):
        calls.append(relay.now())
        if len(calls) == 1:
            now = relay.now() if source == "test clock" else datetime.now(UTC)
            raise RetryLater(after=now + timedelta(minutes=30))

    set_time(relay, datetime.now(UTC) + timedelta(days=1000))
    relay.now()
    schedule(60, "flaky")
    await pass_time(relay, "2h", timeout=TIMEOUT)
    assert (calls[1] - calls[0]).total_seconds() == pytest.approx(30 * 60, abs=60)


async def test_a_test_can_set_the_clock(relay):
    relay.recurring("room:year", "reset", cron="@yearly")
    set_time(relay, datetime(1999, 12, 31, 23, 59, tzinfo=UTC))
    await pass_time(relay, 59, timeout=TIMEOUT)
    assert stream_entries(relay, "room") == []
    await pass_time(relay, 1, timeout=TIMEOUT)
    assert len(stream_entries(relay, "room")) == 1


@STARTED
@pytest.mark.parametrize("delay", [0.01, 3600])
def test_backoff_passes_through_to_giving_up_but_never_early(relay, schedule, started, delay):
    calls = []
    options = {"retry_delay": delay, "retry_delay_max": delay, "max_attempts": 4, "compensates": True}

    @relay.consumer("pay", stream="room", on_give_up=lambda *_: calls.append("refund"), **options)
    def pay(session, event):
        calls.append(event.key)
        assert event.key == "B"

    if started:
        relay.start()
    schedule(100, "won")
    schedule(100, "behind")
    schedule(100 + delay / 10, "won", "room:B")
    asyncio.run(pass_time(relay, 100 + delay / 5, allow_failures=True, timeout=TIMEOUT))
    if delay > 1:
        assert calls == ["A", "B"]
    asyncio.run(pass_time(relay, "1d", allow_failures=True, timeout=TIMEOUT))
    calls.remove("B")
    assert calls == ["A", "A", "A", "A", "refund"] * 2


@STARTED
def test_only_run_consumers_ends_a_backoff_early(relay, schedule, started):
    calls = []

    @relay.consumer("pay", stream="room", retry_delay="1h")
    def pay(session, event):
        calls.append(event)
        assert len(calls) > 1

    if started:
        relay.start()
    schedule(100, "won")
    with pytest.raises(AssertionError, match="has failed"):
        asyncio.run(pass_time(relay, 100, timeout=TIMEOUT))
    asyncio.run(pass_time(relay, "5m", timeout=TIMEOUT))
    assert len(calls) == 1
    asyncio.run(run_consumers(relay, timeout=TIMEOUT))
    assert len(calls) == 2


@pytest.mark.parametrize("is_in_outer_transaction", [False, True])
def test_recorded_events_shows_the_timers_that_are_left(relay, engine, is_in_outer_transaction):
    noon = datetime(2040, 1, 1, 12, tzinfo=UTC)
    with recorded_events(relay) as events, engine.connect() as connection:
        if is_in_outer_transaction:
            connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            relay.record(session, "room:A", "replaced", at="30s", name="turn")
            canceled = relay.record(session, "room:A", "canceled", at="30s")
            relay.record(session, "room:A", "ends", {"round": 1}, at=noon)
            assert events.scheduled == []
            session.commit()
            assert len(events.scheduled) == 3
            relay.record(session, "room:A", "time_up", at="45s", name="turn")
            relay.cancel(session, canceled.event_id)
            with session.begin_nested() as savepoint:
                relay.record(session, "room:A", "undone", at="1s", name="turn")
                savepoint.rollback()
            session.commit()
    assert (events, events.scheduled.types) == ([], ["ends", "time_up"])
    assert events.scheduled.one(name="turn").at == timedelta(seconds=45)
    assert events.scheduled.one(at=noon, data={"round": 1}).name is None
