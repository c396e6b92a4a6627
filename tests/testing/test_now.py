"""``relay.now()``: a game's rules, its timers and its events share one clock."""

import time
import uuid
from datetime import UTC, datetime, timedelta

import pytest
from freezegun import freeze_time
from sqlalchemy import select

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.waiting import until
from zzol_relay import Event, InvalidEventError, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.testing import pass_time, recorded_events, set_time, stream_entries
from zzol_relay.testing.clock import START, reset_clock

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

TIMEOUT = 50
MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)


@pytest.fixture
def plain_relay(engine, make_relay):
    return make_relay(engine, [Stream(name="room", groups=True)], start=False)


@pytest.fixture
def relay(plain_relay):
    """A relay as the plugin's fixtures leave it."""
    reset_clock(plain_relay)
    return plain_relay


@pytest.fixture
def record(plain_relay, engine):
    def in_transaction(type, **options):
        with plain_relay.begin(engine) as connection:
            return plain_relay.record(connection, "room:A", type, **options)

    return in_transaction


def types(relay):
    return [entry.type for entry in stream_entries(relay, "room")]


def test_outside_tests_it_is_the_real_time(plain_relay, record):
    before = datetime.now(UTC)
    now = plain_relay.now()
    assert now.tzinfo is UTC
    assert before <= now <= record("bid").occurred_at <= datetime.now(UTC)


@pytest.mark.parametrize("has_fixtures", [True, False])
async def test_a_late_bid_extends_an_auction(plain_relay, record, has_fixtures):
    relay, seen = plain_relay, []
    if has_fixtures:
        reset_clock(relay)
    relay.consumer("close", stream="room")(lambda session, event: seen.append((event.occurred_at, relay.now())))

    began = relay.now()
    assert timedelta(0) <= (START if has_fixtures else datetime.now(UTC)) - began < MINUTE
    record("ended", at=began + 10 * HOUR, name="end")
    await pass_time(relay, "9h", timeout=TIMEOUT)
    assert 9 * HOUR <= relay.now() - began < 10 * HOUR

    ends_at = relay.now() + 2 * HOUR
    record("ended", at=ends_at, name="end")
    await pass_time(relay, "90m", timeout=TIMEOUT)
    assert seen == []
    await pass_time(relay, "30m", timeout=TIMEOUT)
    assert seen == [(ends_at, ends_at)]


async def test_a_timer_that_renews_itself_from_its_own_time_does_not_drift(relay, record):
    times = []

    @relay.consumer("ticks", stream="room")
    def tick(session, event):
        times.append(relay.now())
        relay.record(session, "room:A", "tick", at=event.occurred_at + HOUR)

    began = relay.now()
    record("tick", at=began + HOUR)
    await pass_time(relay, "3h", timeout=TIMEOUT)
    assert times == [began + HOUR, began + 2 * HOUR, began + 3 * HOUR]


async def test_events_follow_the_clock_only_from_the_first_call_until_the_reset(relay, record):
    await pass_time(relay, "1d", timeout=TIMEOUT)
    assert relay.now() == START + 24 * HOUR
    for event in (record("after"), record("timer", at="1s"), relay.publish_soon("room:A", "direct")):
        assert 24 * HOUR < event.occurred_at - START < 25 * HOUR
    reset_clock(relay)
    assert record("reset").occurred_at <= datetime.now(UTC)


@pytest.mark.parametrize("has_fixtures", [True, False])
async def test_the_first_call_continues_from_the_time_of_earlier_events(plain_relay, record, has_fixtures):
    relay, ages = plain_relay, []
    if has_fixtures:
        reset_clock(relay)

    @relay.consumer("rounds", stream="room")
    def next_round(session, event):
        ages.append(relay.now() - event.occurred_at)
        relay.record(session, "room:A", "ended", at=event.occurred_at + 10 * MINUTE)

    record("ended", at="10m")
    await pass_time(relay, "35m", timeout=TIMEOUT)
    assert [abs(age) < MINUTE for age in ages] == [True] * 3


def test_an_earlier_event_is_new_unless_the_test_has_set_the_time(relay, record):
    event = record("before")
    assert timedelta(0) <= relay.now() - event.occurred_at < MINUTE
    reset_clock(relay)
    record("before")
    set_time(relay, START + HOUR)
    assert relay.now() == START + HOUR


async def test_recurring_events_keep_their_calendar_after_an_earlier_event(relay, record):
    relay.recurring("room:day", "midnight", cron="0 0 * * *")
    record("before")
    await pass_time(relay, "12h", timeout=TIMEOUT)
    assert relay.now() == START + 12 * HOUR
    assert sorted(types(relay)) == ["before", "midnight"]


async def test_the_clock_and_its_timers_keep_running_between_calls(relay, record):
    relay.recurring("room:day", "midnight", cron="0 0 * * *")
    process_of(relay).declared_schedules.are_enabled = False
    midnight = datetime(2031, 1, 1, tzinfo=UTC)
    set_time(relay, midnight - timedelta(milliseconds=20))
    relay.now()
    record("timer", at=midnight + timedelta(milliseconds=20))
    await until(lambda: relay.run_once())
    assert relay.now() > midnight
    assert types(relay) == ["timer"]
    for _ in range(2):
        await pass_time(relay, 0, timeout=TIMEOUT)
        assert sorted(types(relay)) == ["midnight", "timer"]


async def test_setting_the_clock_keeps_times_and_what_is_left_of_delays(relay, record):
    record("at", at=relay.now() + 5 * HOUR)
    record("delayed", at=2 * HOUR)
    set_time(relay, START + 4 * HOUR)
    await pass_time(relay, "1h", timeout=TIMEOUT)
    assert types(relay) == ["at"]
    await pass_time(relay, "1h", timeout=TIMEOUT)
    assert types(relay) == ["at", "delayed"]


@pytest.mark.parametrize("uses_now", [False, True])
async def test_timers_with_the_same_time_keep_it_and_their_order(relay, record, uses_now):
    at = (relay.now() if uses_now else datetime.now(UTC)) + HOUR
    with recorded_events(relay) as events:
        for number in range(10):
            record(f"n{number}", at=at)
    assert {event.at for event in events.scheduled} == {at}
    await pass_time(relay, "30m", timeout=TIMEOUT)
    await pass_time(relay, "30m", timeout=TIMEOUT)
    assert types(relay) == [f"n{number}" for number in range(10)]
    assert {datetime.fromisoformat(entry.time) for entry in stream_entries(relay, "room")} == {at}


@pytest.mark.extended
@pytest.mark.parametrize(("date", "uses_now"), [("2020-02-02", False), ("2040-02-02", False), ("2020-02-02", True)])
@pytest.mark.parametrize("library", ["freezegun", "time_machine"])
async def test_with_a_frozen_date_a_time_counts_as_a_delay(relay, record, library, date, uses_now):
    freeze = freeze_time if library == "freezegun" else pytest.importorskip(library).travel
    with freeze(date):
        set_time(relay, datetime.now(UTC))
        record("timer", at=(relay.now() if uses_now else datetime.now(UTC)) + HOUR)
        await pass_time(relay, "50m", timeout=TIMEOUT)
        assert types(relay) == []
        await pass_time(relay, "10m", timeout=TIMEOUT)
        assert types(relay) == ["timer"]


def test_a_time_from_the_real_clock_is_refused_once_the_test_clock_is_in_use(relay, record, engine):
    set_time(relay, datetime.now(UTC) + timedelta(days=400))
    record("accepted", at=datetime.now(UTC) + HOUR)
    record("overdue", at=relay.now() - HOUR)
    with pytest.raises(InvalidEventError, match=r"write relay\.now\(\)"):
        record("refused", at=datetime.now(UTC) + HOUR)
    with pytest.raises(ValueError, match=r"write relay\.now\(\)"), relay.begin(engine) as connection:
        relay.block(connection, "eve", until=time.time() + 60)


def test_the_end_of_a_block_becomes_a_delay(relay, engine):
    with relay.begin(engine) as connection:
        relay.block(connection, "eve", until=relay.now() + HOUR)
        relay.block(connection, "max", until=datetime.max.replace(tzinfo=UTC))
    block = process_of(relay).database.tables.block
    with engine.connect() as connection:
        eve, max_ = sorted(connection.scalars(select(block.c.ends_at)))
    assert abs(eve.replace(tzinfo=UTC) - datetime.now(UTC) - HOUR) < MINUTE
    assert max_.year == 9999


async def test_a_hubs_block_and_expiries_follow_the_clock(relay, engine):
    async with serving(relay) as served:
        await served.peer()
        await served.hub.subscribe("room:A", "ann", until=relay.now() + HOUR)
        await served.hub.refresh("ann", until=relay.now() + HOUR)
        await served.hub.block("eve", until=relay.now() + HOUR)
        await until(lambda: served.hub.members("room:A"))
        (member,) = served.hub.members("room:A")
        await until(lambda: abs(member.client.grant.expires - time.time() - 3600) < 60)
        assert abs(member.grant.expires - time.time() - 3600) < 60
    with engine.connect() as connection:
        ends = connection.scalar(select(process_of(relay).database.tables.block.c.ends_at))
    assert abs(ends.replace(tzinfo=UTC) - datetime.now(UTC) - HOUR) < MINUTE


async def test_a_refused_repeat_does_not_move_its_timer(relay, engine):
    event = Event("room:A", "ended", event_id=uuid.uuid4())
    with relay.begin(engine) as connection:
        relay.record(connection, event, at=relay.now() + MINUTE)
    with pytest.raises(InvalidEventError, match="scheduled before"), relay.begin(engine) as connection:
        relay.record(connection, event, at=relay.now() + HOUR)
    await pass_time(relay, MINUTE, timeout=TIMEOUT)
    assert types(relay) == ["ended"]
