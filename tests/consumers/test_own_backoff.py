"""A consumer's own ``retry_delay`` and ``retry_delay_max``, and the part of its lag that they explain."""

# ruff: noqa: F811

import threading
import time
import uuid

import pytest
from sqlalchemy import select, text

from tests.support.consumers import KEY, ORDERS, effects, start_consumer, write  # noqa: F401 - fixtures
from tests.support.databases import TABLES
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, RetryLater, Stream
from zzol_relay.base.telemetry import ConsumerBehind, ConsumerFailed, EntriesTakenOver
from zzol_relay.operations.compared_settings import reported_settings

HOUR = 3600


def fail(session, event):
    raise ValueError("the bank is closed")


def add_old(client, channel, age):
    """Add an entry that reached Redis ``age`` seconds ago. Add the oldest first."""
    fields = {"id": str(uuid.uuid4()), "type": "t", "subject": f"orders:{channel}", "data": "1"}
    client.xadd(KEY, fields | {"time": "2026-01-01T00:00:00+00:00"}, f"{int((time.time() - age) * 1000)}-0")


def unplanned_age(relay):
    """Return the age that StreamHeldUp would see, from a report that begins after this call."""
    relay.facts.wait_for(ConsumerBehind, count=len(relay.facts.of(ConsumerBehind)) + 2)
    report = relay.facts.of(ConsumerBehind)[-1]
    assert report.oldest_age >= HOUR
    return report.oldest_age - report.planned_wait


def stored_failure(engine):
    with engine.connect() as connection:
        return connection.execute(select(TABLES.failure)).one()


def test_a_long_delay_survives_a_restart_and_ends_on_request(start_consumer, effects, engine, redis_client):
    add_old(redis_client, "A", HOUR)
    options = {"retry_delay": "2h", "max_attempts": 2}
    first = start_consumer(fail, declare=options)
    first.facts.wait_for(ConsumerFailed)
    planned = stored_failure(engine)
    assert HOUR <= (planned.next_at - planned.last_at).total_seconds() <= 2 * HOUR
    first.stop()

    second = start_consumer(fail, declare=options)
    second.facts.wait_for(EntriesTakenOver)
    assert unplanned_age(second) < 60
    assert stored_failure(engine) == planned
    assert second.consumer_dead_letters.count() == 0

    second.retries.retry(DeadLetterFilter())
    wait_until(lambda: second.consumer_dead_letters.count() == 1)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (0.5, 60)),
        ({"retry_delay": 2}, (2, 60)),
        ({"retry_delay": "5m"}, (300, 300)),
        ({"retry_delay_max": "6h"}, (0.5, 6 * HOUR)),
        ({"retry_delay": "5m", "retry_delay_max": "6h"}, (300, 6 * HOUR)),
    ],
)
def test_processes_compare_the_delays_that_apply(make_relay, engine, options, expected):
    relay = make_relay(engine, [ORDERS], start=False, retry_delay=0.5, retry_delay_max=60)
    relay.consumer("billing", stream="orders", **options)(write)
    reported = reported_settings(relay.settings, [], relay._process.consumers.declared.values(), polls=True)
    assert (reported["consumers.billing.retry_delay"], reported["consumers.billing.retry_delay_max"]) == expected
    assert (reported["retry_delay"], reported["retry_delay_max"]) == (0.5, 60)


@pytest.mark.parametrize(
    "options", [{"retry_delay": 0}, {"retry_delay_max": "soon"}, {"retry_delay": "1h", "retry_delay_max": "1m"}]
)
def test_a_wrong_delay_is_refused(make_relay, engine, options):
    relay = make_relay(engine, [ORDERS], start=False)
    with pytest.raises(ConfigurationError, match=r"'billing'.*retry_delay"):
        relay.consumer("billing", stream="orders", **options)(write)


@pytest.mark.parametrize(
    "options", [{"retry_delay": "1d", "retry_delay_max": "5d"}, {"retry_delay": "1h", "max_attempts": 200}]
)
def test_delays_that_outlast_the_outbox_row_are_refused(make_relay, engine, options):
    with pytest.raises(ConfigurationError, match="raise inbox_retention"):
        make_relay(engine, [ORDERS], start=False).consumer("billing", stream="orders", **options)(write)
    relay = make_relay(engine, [ORDERS], start=False, inbox_retention="40d")
    relay.consumer("billing", stream="orders", **options)(write)
    relay = make_relay(engine, [Stream("orders", groups=True, retention="40d")], start=False)
    relay.consumer("billing", stream="orders", **options)(write)


def test_a_backoff_from_the_settings_is_not_planned(start_consumer, effects, redis_client):
    add_old(redis_client, "A", HOUR)
    relay = start_consumer(fail, retry_delay=HOUR, retry_delay_max=HOUR)
    relay.facts.wait_for(ConsumerFailed)
    assert unplanned_age(relay) >= HOUR


@pytest.mark.parametrize("trouble", ["none", "asks to wait", "outage", "hangs"])
def test_a_planned_wait_hides_no_other_channel(start_consumer, effects, redis_client, trouble):
    released = threading.Event()
    called = threading.Event()

    def handler(session, event):
        if event.key == "A":
            fail(session, event)
        called.set()
        if trouble == "asks to wait":
            raise RetryLater("not yet", after=600)
        if trouble == "outage":
            session.execute(text("SELECT * FROM not_migrated_yet"))
        if trouble == "hangs":
            released.wait(60)

    add_old(redis_client, "A", 3 * HOUR)
    add_old(redis_client, "A", 2 * HOUR)
    add_old(redis_client, "B", HOUR)
    relay = start_consumer(handler, declare={"retry_delay": "2h", "own_transaction": True})
    try:
        relay.facts.wait_for(ConsumerFailed)
        wait_until(called.is_set)
        expected = 0 if trouble == "none" else HOUR
        wait_until(lambda: unplanned_age(relay) == pytest.approx(expected, abs=60))
    finally:
        released.set()


def test_a_planned_wait_hides_no_unread_event(start_consumer, effects, redis_client):
    add_old(redis_client, "A", 2 * HOUR)
    relay = start_consumer(fail, declare={"retry_delay": "2h"})
    relay.facts.wait_for(ConsumerFailed)
    relay.pauses.pause("consumer", "billing", reason="maintenance", force=True)
    wait_until(relay.paused)
    add_old(redis_client, "B", HOUR)
    wait_until(lambda: unplanned_age(relay) == pytest.approx(HOUR, abs=60))


def test_a_retry_that_hangs_becomes_overdue(start_consumer, effects, redis_client):
    released = threading.Event()

    def handler(session, event):
        if event.deliveries == 1:
            fail(session, event)
        released.wait(60)

    add_old(redis_client, "A", HOUR)
    relay = start_consumer(handler, declare={"retry_delay": "2h"})
    try:
        relay.facts.wait_for(ConsumerFailed)
        relay.retries.retry(DeadLetterFilter())
        wait_until(lambda: 0.5 < unplanned_age(relay) < 60)
    finally:
        released.set()
