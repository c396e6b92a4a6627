"""``rate=`` limits the calls of all processes together."""

import asyncio
import time
from contextlib import closing

import pytest

from tests.support.backend import SECRET, Backend
from tests.support.consumers import KEY, add_entry, add_numbers, add_replays, group_is_done, inbox, pending
from tests.support.databases import ON_ONE_DATABASE
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.consumers.calls.rate import RateLimit
from zzol_relay.consumers.redis.token_bucket import TokenBucket

BUCKET = f"{KEY}:group:billing:rate"


@pytest.fixture
async def make_bucket(redis_server):
    buckets = []

    def make(per_second, url=redis_server.url):
        buckets.append(TokenBucket(relaxed_settings(redis_url=url), KEY, "billing", per_second))
        return buckets[-1]

    yield make
    for bucket in buckets:
        bucket.close()


def assert_within_rate(began, times, per_second):
    """A slow machine can only delay calls, so compare each one with the start."""
    for count, at in enumerate(sorted(times), 1):
        assert count <= per_second * (1 + at - began) + 0.1


@pytest.mark.parametrize(("per_second", "burst"), [(200, 10), (20, 1), (100 / 60, 1), (1 / 60, 1)])
async def test_an_idle_time_allows_a_burst_of_50_ms_or_one_call(per_second, burst, make_bucket, redis_client):
    redis_client.hset(BUCKET, mapping={"tokens": 0, "at": 1})
    assert await make_bucket(per_second).draw(1000, 0.0) == (burst, 0.0)
    assert redis_client.ttl(BUCKET) > 0


async def test_processes_share_the_bucket_and_take_turns(make_bucket):
    times = [[], []]

    async def spend(own):
        rate = RateLimit(make_bucket(100))
        while sum(map(len, times)) < 150:
            await rate.take()
            own.append(time.monotonic())

    began = time.monotonic()
    await asyncio.gather(*map(spend, times))
    assert_within_rate(began, times[0] + times[1], 100)
    assert min(map(len, times)) > 20


async def test_replays_leave_the_tokens_of_live_calls_alone(make_bucket):
    rate = RateLimit(make_bucket(1 / 3600))
    assert not rate.spend()
    await rate.refill(1)
    turns = iter([True, True])
    assert not await rate.take(lambda: next(turns, False))


async def test_without_redis_calls_wait(make_bucket, own_redis):
    rate = RateLimit(make_bucket(100, own_redis.url))
    own_redis.kill()
    assert not await rate.try_take()
    assert not rate.is_limiting
    taking = asyncio.ensure_future(rate.take())
    await asyncio.to_thread(own_redis.restart)
    assert await taking


@ON_ONE_DATABASE
def test_a_tasks_retries_and_replays_count(start_task, service, engine, redis_client):
    times = []
    service.errors = {1: [ValueError()] * 15}
    for channel in range(20):
        add_numbers(redis_client, str(channel), [1])
    add_replays(engine, [(f"dead-{channel}", 2) for channel in range(15)])
    began = time.monotonic()
    start_task(lambda event: (times.append(time.monotonic()), service(event)), rate="20/s", max_attempts=20)
    wait_until(lambda: inbox(engine) == {"applied": 35})
    assert len(times) == 50
    assert_within_rate(began, times, 20)


@ON_ONE_DATABASE
def test_waiting_uses_no_attempt_and_other_types_need_no_token(start_task, service, engine, redis_client):
    for channel in range(5):
        add_entry(redis_client, str(channel), 0, sequence=1, type="viewed")
    relay = start_task(rate="1/h", types=["order.paid"])
    wait_until(lambda: group_is_done(redis_client))
    add_numbers(redis_client, "A", [1, 2, 3])
    wait_until(lambda: process_of(relay).consumers.report(Heartbeat()).rate_limited == {"billing": "1/h"})
    relay.stop()
    assert (service.of("A"), inbox(engine)) == ([1], {"applied": 1})
    assert [one["times_delivered"] for one in pending(redis_client)] == [0, 0]


@ON_ONE_DATABASE
def test_blocked_channels_leave_their_tokens_to_others(start_task, service, engine, redis_client, monkeypatch):
    """The bucket grants six tokens in all, and each channel's first event needs one."""
    tokens = [6]

    async def draw(bucket, count, max_wait):
        granted = min(count, tokens[0])
        tokens[0] -= granted
        return granted, 0.0

    monkeypatch.setattr(TokenBucket, "draw", draw)
    monkeypatch.setattr("zzol_relay.consumers.calls.rate._TOKEN_SECONDS", 600.0)
    service.errors = {1: [ValueError()] * 5}
    for channel in "ABCDE":
        add_numbers(redis_client, channel, [1, 2])
    start_task(rate="1/h", max_attempts=1, on_dead_letter="block")
    wait_until(lambda: any(one["times_delivered"] == 0 for one in pending(redis_client)))
    add_numbers(redis_client, "F", [3])
    wait_until(lambda: inbox(engine) == {"dead": 5, "applied": 1})


@ON_ONE_DATABASE
def test_a_webhooks_probes_retries_and_replays_count(relay_tables, start_consumer, make_shop, engine, redis_client):
    times = []
    failures = [500] * 3

    def answer(events):
        times.append(time.monotonic())
        return failures.pop() if failures and any(each["channel"] == "orders:A" for each in events) else 200

    add_numbers(redis_client, "A", range(1, 21))
    add_replays(engine, [("B", number) for number in range(1, 11)])
    with closing(Backend(answer).start()) as backend:
        relay = make_shop(webhook_secret=SECRET, consumer_batch=1)
        with pytest.raises(ConfigurationError, match="webhook 'billing': rate="):
            relay.webhook("billing", stream="orders", url=backend.url, rate="20")
        relay.webhook("billing", stream="orders", url=backend.url, rate="20/s")
        began = time.monotonic()
        relay.start()
        wait_until(lambda: len(backend.of("orders:A")) == 20 and len(backend.of("orders:B")) == 10)
    assert backend.of("orders:A") == list(range(1, 21))
    assert any(not events for _, events in backend.requests)
    assert_within_rate(began, times, 20)
