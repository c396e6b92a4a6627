"""``pass_time``: scheduled events fire as if the time had passed."""

import asyncio
import time
from datetime import timedelta

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from zzol_relay import ConfigurationError, Stream
from zzol_relay.testing import pass_time, stream_entries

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
