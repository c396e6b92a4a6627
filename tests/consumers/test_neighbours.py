"""A channel that fails, waits or is slow holds up no other one, and a full Redis stops no consumer."""

import threading
import time

import pytest
from sqlalchemy import text

from tests.support.consumers import KEY, add_entry, add_numbers, group_is_done, inbox, pending, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.redis_kinds import ON_VALKEY_TOO
from tests.support.telemetry_recorder import failure_of
from tests.support.waiting import wait_until
from zzol_relay.telemetry import ConsumerFailed

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

NEVER = {"retry_delay": 600.0, "retry_delay_max": 600.0}


def add_many(client, channels, numbers):
    pipeline = client.pipeline(transaction=False)
    for number in numbers:
        for channel in channels:
            add_entry(pipeline, channel, number, sequence=number)
    pipeline.execute()


def fail_unless_healthy(session, event):
    if event.key != "healthy":
        raise ValueError("not now")
    write(session, event)


@pytest.mark.extended
@pytest.mark.parametrize(("channels", "events", "capacity"), [(16, 64, 1000), (1, 2000, 50), (60, 20, 10)])
def test_failing_channels_hold_up_no_other(channels, events, capacity, start_consumer, redis_client, effects):
    add_many(redis_client, [f"c{n}" for n in range(channels)], range(1, events + 1))
    add_numbers(redis_client, "healthy", [1])
    relay = start_consumer(fail_unless_healthy, consumer_capacity=capacity, **NEVER)
    effects.wait_for(1)
    (runner,) = relay._process.consumers._running.values()
    assert len(runner._lanes.buffer._held) <= 20 * capacity


@pytest.mark.extended
def test_channels_that_wait_for_a_gap_hold_up_neither_others_nor_the_missing_events(
    start_consumer, redis_client, effects
):
    channels = [f"c{n}" for n in range(8)]
    add_many(redis_client, channels, range(2, 9))
    add_numbers(redis_client, "healthy", [1])
    start_consumer(declare={"on_gap": "wait"}, consumer_gap_wait=600.0, consumer_capacity=40)
    effects.wait_for(1)
    add_many(redis_client, channels, [1])
    effects.wait_for(65)
    assert all(effects.of(channel) == list(range(1, 9)) for channel in channels)


@pytest.mark.extended
def test_what_was_left_in_redis_is_handled_once_and_in_order(engine, start_consumer, redis_client, effects):
    """Far more entries wait than the process remembers, and another process takes over meanwhile."""
    fixed = threading.Event()

    def handler(session, event):
        (write if fixed.is_set() else fail_unless_healthy)(session, event)

    options = {"consumer_capacity": 10, "max_attempts": 10_000, "consumer_concurrency": 1, "retry_delay_max": 0.1}
    add_many(redis_client, "ABC", range(1, 151))
    add_numbers(redis_client, "healthy", [1])
    first = start_consumer(handler, **options)
    effects.wait_for(1)
    first.stop()
    add_numbers(redis_client, "healthy", [2])
    start_consumer(handler, **options)
    effects.wait_for(2)
    fixed.set()
    add_many(redis_client, "ABC", range(151, 171))
    wait_until(lambda: group_is_done(redis_client), timeout=60)
    assert effects.of("A") == effects.of("B") == effects.of("C") == list(range(1, 171))
    assert inbox(engine) == {"applied": 512}


def test_a_slow_channel_takes_turns_with_the_others(start_consumer, redis_client, effects, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.handler_calls._TIME_SLICE_SECONDS", 0.005, raising=False)

    def handler(session, event):
        time.sleep(0.01)
        write(session, event)

    add_numbers(redis_client, "slow", range(1, 11))
    add_numbers(redis_client, "healthy", [1])
    start_consumer(handler, consumer_concurrency=1)
    effects.wait_for(11)
    assert effects.all().index(("healthy", 1)) == 1


@pytest.mark.extended
def test_retries_that_hang_leave_room_for_other_channels(start_consumer, redis_client, effects):
    go_on = threading.Event()
    hanging = []

    def handler(session, event):
        if event.key != "healthy":
            if event.deliveries == 1:
                raise ValueError("not now")
            hanging.append(event.key)
            go_on.wait(60)
        write(session, event)

    relay = start_consumer(handler)
    try:
        add_many(redis_client, "ABCD", [1])
        wait_until(lambda: len(relay.facts.of(ConsumerFailed)) == 4 and len(hanging) >= 3)
        for number in range(1, 11):
            add_numbers(redis_client, "healthy", [number])
            effects.wait_for(number)
    finally:
        go_on.set()
    effects.wait_for(14)


@pytest.mark.extended
def test_a_channel_whose_table_is_missing_stops_no_worker(start_consumer, redis_client, effects):
    def handler(session, event):
        session.execute(text("SELECT 1" if event.key == "healthy" else "SELECT 1 FROM not_migrated"))
        write(session, event)

    add_numbers(redis_client, "A", [1])
    relay = start_consumer(handler, consumer_concurrency=1, reconnect_delay=600.0, reconnect_delay_max=600.0)
    relay.facts.wait_for(failure_of("consumer billing"))
    add_numbers(redis_client, "healthy", [1])
    effects.wait_for(1)
    assert relay.facts.of(ConsumerFailed) == []


@pytest.mark.extended
@ON_VALKEY_TOO
@pytest.mark.parametrize("group_exists", [True, False])
def test_a_consumer_works_while_redis_is_full(group_exists, start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", range(1, 21))
    if group_exists:
        redis_client.xgroup_create(KEY, "billing", "0")
        redis_client.xreadgroup("billing", "dead", {KEY: ">"}, count=5)
    redis_client.config_set("maxmemory", 1)
    start_consumer()
    effects.wait_for(20)
    wait_until(lambda: not pending(redis_client))


@pytest.mark.extended
def test_a_dead_member_is_replaced_after_the_clock_of_redis_was_set_back(start_consumer, redis_client, effects):
    """Its leases then end 600 seconds too late."""
    ends = redis_client.time()[0] * 1000 + 600_000
    redis_client.zadd(f"{KEY}:group:billing:members", {"0-dead": ends})
    redis_client.set(f"{KEY}:group:billing:turn", "0-dead:1", pxat=ends)
    add_numbers(redis_client, "A", [1])
    start_consumer(consumer_lease=1.0)
    effects.wait_for(1)
