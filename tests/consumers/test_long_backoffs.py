"""Events that wait for hours hold up nothing else, also after a restart, and cost no database work."""

import pytest

from tests.support.consumer_losses import quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import add_entry, order, record, wait_until_reading, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RetryLater
from zzol_relay.base.database.failed_attempts import FailedAttempts
from zzol_relay.base.telemetry import ConsumerFailed
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue

pytestmark = ON_ONE_DATABASE

LONG = {"retry_delay": "1h"}


class Partner:
    """A handler that fails for negative numbers while the partner is down."""

    def __init__(self, error=None):
        self.error = error or ValueError("the partner is down")
        self.calls = []

    def __call__(self, session, event):
        self.calls.append(event.data)
        if event.data < 0 and self.error:
            raise self.error
        write(session, event)


@pytest.mark.parametrize("has_keys", [True, False])
def test_waiting_events_hold_up_no_others(has_keys, start_consumer, engine, effects):
    """The buffer has room for 40 IDs, and events without a key share 64 lanes."""
    partner = Partner()
    options = {"declare": LONG, "consumer_capacity": 2}
    first = start_consumer(partner, **options)
    record(first, engine, [order(f"w{number}" if has_keys else None, number) for number in range(-70, 0)])
    record(first, engine, [order(None, number) for number in range(10)])
    effects.wait_for(10)
    first.facts.wait_for(ConsumerFailed, count=70)
    first.stop()

    partner.calls.clear()
    partner.error = None
    second = start_consumer(partner, **options)
    record(second, engine, [order(None, number) for number in range(10)])
    effects.wait_for(20)
    assert min(partner.calls) == 0

    second.retries.retry(DeadLetterFilter())
    effects.wait_for(90)


@pytest.mark.extended
def test_after_a_restart_postponed_events_are_due_behind_new_ones(start_consumer, engine, effects, redis_client):
    partner = Partner(RetryLater("down", after=3600))
    first = start_consumer(partner)
    record(first, engine, [order(f"w{number}", number) for number in range(-100, 0)])
    wait_until(lambda: first.retries.count() == 100)
    first.stop()

    add_entry(redis_client, "new", 1)
    partner.calls.clear()
    partner.error = None
    start_consumer(partner, consumer_concurrency=1)
    effects.wait_for(101)
    assert partner.calls.index(1) < 50


@pytest.mark.parametrize("first", ["repair", "consumer"])
@pytest.mark.usefixtures("quick")
def test_waiting_events_keep_their_time_after_a_loss_of_redis(first, shop, effects):  # noqa: F811
    here, partner = shop(), Partner()
    relay = here.consume(partner, declare=LONG, consumer_concurrency=1)
    here.record("A", [-1])
    relay.facts.wait_for(ConsumerFailed)
    here.work()
    relay.stop()
    here.redis.flushall()
    if first == "repair":
        here.work()
    here.consume(partner, declare=LONG, consumer_concurrency=1)
    wait_until_reading(here.redis)
    here.work()
    here.record("B", [1])
    here.work()
    effects.wait_for(1)
    here.record("B", [2])
    effects.wait_for(2)
    assert partner.calls == [-1, 1, 2]

    # The consumer may have both fetched the event and read its new entry. Neither may block the channel.
    partner.error = None
    here.record("A", [3])
    here.app.retries.retry(DeadLetterFilter())
    effects.wait_for(4)
    assert effects.of("A") == [-1, 3]


def test_a_waiting_event_is_not_looked_up_until_an_operator_acts(start_consumer, engine, effects, monkeypatch):
    calls = []
    for owner, name in ((FailedAttempts, "due"), (DeadLetterQueue, "latest_actions")):
        original = getattr(owner, name)

        def spy(*arguments, name=name, original=original):
            calls.append(name)
            return original(*arguments)

        monkeypatch.setattr(owner, name, spy)
    partner = Partner()
    relay = start_consumer(partner, declare=LONG)
    record(relay, engine, [order("A", -1)])
    wait_until(lambda: calls.count("latest_actions") >= 4)
    assert calls.count("due") == 1

    partner.error = None
    relay.retries.retry(DeadLetterFilter())
    effects.wait_for(1)
