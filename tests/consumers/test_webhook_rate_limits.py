"""A 429 response for one room delays only that room, and a backend that limits everyone gets no extra requests."""

import time
from contextlib import closing
from unittest import mock

import pytest

from tests.support.backend import SECRET, Backend
from tests.support.consumers import FAST, ORDERS, add_entry, add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter
from zzol_relay.consumers.webhooks.rate_limits import Limited, RateLimits
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, LoopFailed

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


@pytest.fixture
def backend():
    with closing(Backend().start()) as backend:
        yield backend


@pytest.fixture
def start(engine, make_relay, backend, start_consumer):
    """Starts a relay with the webhook ``billing``. ``start_consumer`` shortens the pauses."""

    def start(**settings):
        short = {"reconnect_delay": 0.01, "reconnect_delay_max": 0.02, "max_attempts": 1}
        relay = make_relay(engine, [ORDERS], start=False, webhook_secret=SECRET, **(FAST | short | settings))
        relay.webhook("billing", stream="orders", url=backend.url)
        return relay.start()

    return start


def limiting_room_a(headers=None):
    return lambda events: (429, headers or {}) if any(event["channel"] == "orders:A" for event in events) else 200


def backoffs(relay):
    return sum(fact.loop == "consumer billing" for fact in relay.facts.of(LoopFailed))


@pytest.mark.parametrize("headers", [{}, {"Retry-After": "0.05"}], ids=["plain", "Retry-After"])
def test_only_the_limited_room_waits(headers, backend, start, redis_client):
    backend.answer = limiting_room_a(headers)
    for room in "BAC":
        add_numbers(redis_client, room, [1, 2, 3])
    relay = start()
    wait_until(lambda: backend.of("orders:B") == backend.of("orders:C") == [1, 2, 3])
    wait_until(lambda: [retry.channel for retry in relay.retries.list()] == ["orders:A"])
    assert "HTTP 429" in relay.retries.list()[0].last_error

    backend.answer = lambda events: 200
    wait_until(lambda: group_is_done(redis_client))
    assert backend.of("orders:A") == [1, 2, 3]
    assert not relay.facts.of(ConsumerFailed) + relay.facts.of(ConsumerDeadLettered)


def test_retry_after_for_an_isolated_room_pauses_no_other_room(backend, start, redis_client):
    backend.answer = limiting_room_a()
    add_numbers(redis_client, "A", [1])
    relay = start()
    wait_until(relay.retries.list)
    (before,) = relay.retries.list()
    backend.answer = limiting_room_a({"Retry-After": "60"})
    wait_until(lambda: (relay.retries.list()[0].next_at - before.next_at).total_seconds() > 50)
    add_numbers(redis_client, "B", [1])
    wait_until(lambda: backend.of("orders:B"))


def test_a_limited_replay_holds_up_no_other_room(backend, start, redis_client):
    backend.answer = lambda events: 500 if events else 200
    relay = start()
    for count, room in enumerate("AB", 1):
        add_numbers(redis_client, room, [1])
        wait_until(lambda: relay.consumer_dead_letters.count() == count)  # noqa: B023
    backend.answer = limiting_room_a()
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: backend.of("orders:B"))


@pytest.mark.parametrize("to_probes", [429, 200])
def test_a_backend_that_limits_everyone_gets_at_most_one_request_per_backoff(to_probes, backend, start, redis_client):
    backend.answer = lambda events: 429 if events else to_probes
    for room in range(20):
        add_entry(redis_client, str(room), room)
    relay = start()
    wait_until(lambda: backoffs(relay) >= 100)
    relay.stop()
    if to_probes == 429:
        assert len(backend.requests) < 0.9 * backoffs(relay)
    assert len(backend.requests) <= backoffs(relay)


def test_rooms_still_share_a_request_after_a_limit_for_everyone(backend, start, redis_client):
    backend.answer = lambda events: 429
    for room in range(20):
        add_entry(redis_client, str(room), room)
    relay = start(consumer_concurrency=1)
    wait_until(lambda: backoffs(relay) >= 20)
    assert relay.retries.list() == []
    backend.answer = lambda events: 200
    wait_until(lambda: group_is_done(redis_client))
    assert len(backend.requests[-1][1]) == 20


def test_a_probe_lengthens_the_pause_of_a_backend_that_limits_everyone(backend, start, redis_client):
    times = []
    backend.answer = lambda events: times.append(time.monotonic()) or (429, {"Retry-After": "0.2"})
    add_numbers(redis_client, "A", [1])
    start()
    wait_until(lambda: len(times) >= 5)
    assert times[4] - times[0] >= 4 * 0.2


async def test_a_quota_that_ignores_probes_is_recognized_as_a_limit_for_everyone():
    client = mock.Mock(post=mock.AsyncMock(return_value=None))
    limits = RateLimits(client)
    may_probe = mock.AsyncMock(return_value=True)
    error = mock.Mock(retry_after=0)
    rooms = set("ABCDEFGH")
    assert [await limits.after_refusal(rooms, error, may_probe) for _ in range(3)][-1] is Limited.SEVERAL_CHANNELS
    assert [await limits.after_refusal({room}, error, may_probe) for room in "ABCDE"][-1] is Limited.EVERYONE
    assert {await limits.after_refusal(rooms, error, may_probe) for _ in range(10)} == {Limited.EVERYONE}
