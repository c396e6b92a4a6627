"""The error of an event that a new process finds with no attempt left."""

import pytest

from tests.support.consumers import KEY, add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import BrokerUnavailableError, RetryLater

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended, ON_ONE_DATABASE]


def fail_four_times(start_consumer, error):
    def handler(session, event):
        raise error

    relay = start_consumer(handler, declare={"max_attempts": 10_000}, retry_delay=0.02, retry_delay_max=0.02)
    wait_until(lambda: any(each.attempts >= 4 for each in relay.retries.list()))
    relay.stop()


def error_after_a_restart(start_consumer, redis_client, max_attempts):
    relay = start_consumer(declare={"max_attempts": max_attempts})
    wait_until(lambda: group_is_done(redis_client))
    (dead,) = relay.consumer_dead_letters.list()
    assert relay.retries.list() == []
    return dead.last_error


def test_a_lowered_limit_keeps_the_error_of_the_handler(start_consumer, redis_client):
    add_numbers(redis_client, "A", [1])
    fail_four_times(start_consumer, KeyError("price"))
    assert error_after_a_restart(start_consumer, redis_client, 2) == (
        "KeyError: 'price' (then max_attempts was lowered, or a later attempt crashed)"
    )


@pytest.mark.parametrize(
    ("error", "max_attempts"),
    [(KeyError("price"), 10_000), (RetryLater("busy", after=0), 2), (BrokerUnavailableError("down"), 2)],
)
def test_an_error_that_left_attempts_does_not_hide_later_crashes(error, max_attempts, start_consumer, redis_client):
    (entry,) = add_numbers(redis_client, "A", [1])
    fail_four_times(start_consumer, error)
    redis_client.xclaim(KEY, "billing", "killed", 0, [entry], retrycount=10_000, force=True)
    assert "never finished" in error_after_a_restart(start_consumer, redis_client, max_attempts)
