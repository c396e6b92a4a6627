"""Callers that cancel a direct event, or publish from another event loop."""

import asyncio
from contextlib import suppress

import pytest
import redis

from loadtest.harness.cluster import start_cluster
from tests.support.direct import AsyncPublisher, tap
from tests.support.sentinel import relaxed_sentinel
from tests.support.streams import entries
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import BrokerUnavailableError, ConfigurationError
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import DirectCircuitChanged, DirectPublished


def numbers(redis_client):
    return [entry.data["n"] for entry in entries(redis_client)]


@pytest.mark.parametrize("cancelled", [0, 1], ids=["first", "second"])
async def test_a_call_cancelled_in_the_queue_sends_nothing_and_frees_its_place(cancelled, publisher, redis_client):
    sender = publisher(direct_queue=2)
    calls = [asyncio.create_task(sender.publish(tap(n))) for n in range(2)]
    await asyncio.sleep(0)
    calls.pop(cancelled).cancel()
    await calls[0]
    await asyncio.gather(sender.publish(tap(2)), sender.publish(tap(3)))
    assert numbers(redis_client) == [1 - cancelled, 2, 3]


async def test_a_second_event_loop_is_refused_while_the_first_one_runs(publisher, redis_client):
    async def publish_soon():
        sender.publish_soon(tap(1))

    sender = publisher()
    await sender.publish(tap(0))
    with pytest.raises(ConfigurationError, match="another event loop"):
        await asyncio.to_thread(asyncio.run, publish_soon())
    await sender.publish(tap(2))
    assert numbers(redis_client) == [0, 2]


@pytest.mark.parametrize("backoff", [0.01, 3600], ids=["by an event", "by a test write"])
def test_a_circuit_that_opened_on_an_earlier_event_loop_closes_on_a_later_one(backoff, redis_server, redis_client):
    async def publish_during_the_backoff():
        with pytest.raises(BrokerUnavailableError):
            await sender.publish(tap(1))
        await sender.available()

    def job_succeeds():
        with suppress(BrokerUnavailableError):
            return asyncio.run(sender.publish(tap(2)))

    url = redis_server.url.replace("redis://", "redis://player:p@")
    sender = AsyncPublisher(url, reconnect_delay=backoff, reconnect_delay_max=backoff)
    redis_client.acl_setuser("player", enabled=False, passwords=["+p"], keys=["*"], commands=["+@all"], reset=True)
    assert not any(job_succeeds() for _ in range(20))
    redis_client.execute_command("ACL", "SETUSER", "player", "on")
    if backoff == 3600:
        asyncio.run(publish_during_the_backoff())
    wait_until(job_succeeds)
    asyncio.run(sender.close())
    assert numbers(redis_client) == [2]
    assert [fact.open for fact in sender.facts.of(DirectCircuitChanged)] == [True, False]


def job_succeeds(sender, number):
    async def job():
        sender.publish_soon(tap(number))
        await until(lambda: sender.facts.of(DirectPublished) or sender.dropped)

    try:
        asyncio.run(job())
    except BrokerUnavailableError:
        return False
    return True


@pytest.mark.extended
def test_publish_soon_on_short_lived_event_loops_is_refused_until_redis_recovers(redis_server, redis_client):
    url = redis_server.url.replace("redis://", "redis://player:p@")
    sender = AsyncPublisher(url, reconnect_delay=0.001, reconnect_delay_max=0.001)
    redis_client.acl_setuser("player", enabled=False, passwords=["+p"], keys=["*"], commands=["+@all"], reset=True)
    with pytest.raises(BrokerUnavailableError):
        asyncio.run(sender.publish(tap(0)))
    assert not any(job_succeeds(sender, 1) for _ in range(50))
    redis_client.execute_command("ACL", "SETUSER", "player", "on")
    wait_until(lambda: job_succeeds(sender, 2))
    asyncio.run(sender.close())
    assert (numbers(redis_client), sender.dropped) == ([2], 0)
    assert [fact.open for fact in sender.facts.of(DirectCircuitChanged)] == [True, False]


@pytest.fixture(params=["sentinel", "cluster"])
def topology(request):
    """The URL of a Redis deployment, and its primaries."""
    if request.param == "cluster":
        with start_cluster(down_after_ms=120_000) as cluster:
            yield cluster.url, cluster.nodes
    else:
        with RedisServer() as primary, relaxed_sentinel(primary) as sentinel:
            with redis.Redis.from_url(sentinel.url) as client:
                (service,) = client.sentinel_masters()
            yield f"sentinel://127.0.0.1:{sentinel.port}/{service}", [primary]


@pytest.mark.release
def test_publish_soon_on_short_lived_event_loops_recovers_with_sentinel_and_cluster(topology):
    def require_replicas(count):
        for primary in primaries:
            with redis.Redis.from_url(primary.url) as client:
                client.config_set("min-replicas-to-write", count)

    url, primaries = topology
    sender = AsyncPublisher(url, reconnect_delay=0.001, reconnect_delay_max=0.001)
    require_replicas(1)
    with pytest.raises(BrokerUnavailableError):
        asyncio.run(sender.publish(tap(0)))
    assert not any(job_succeeds(sender, 1) for _ in range(50))
    require_replicas(0)
    wait_until(lambda: job_succeeds(sender, 2))
    asyncio.run(sender.close())
    assert sender.dropped == 0
    assert [fact.open for fact in sender.facts.of(DirectCircuitChanged)] == [True, False]


async def test_a_call_cancelled_after_it_was_sent_leaves_the_others_their_answers(
    publisher, redis_server, redis_client
):
    sender = publisher()
    await sender.publish(tap(0))
    redis_server.pause()
    cancelled, other = [asyncio.create_task(sender.publish(tap(n))) for n in (1, 2)]
    await asyncio.sleep(0)
    await until(lambda: not sender._budget.events)
    cancelled.cancel()
    redis_server.resume()
    assert await asyncio.wait_for(other, MAX_WAIT) == entries(redis_client)[2].entry_id
