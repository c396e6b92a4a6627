"""Callers that share a connection get their own replies, and don't affect each other."""

import asyncio

import pytest
from redis.exceptions import ResponseError

from tests.support.timeouts import relaxed_settings
from tests.support.waiting import until
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.shared_client import SharedClients


@pytest.fixture
async def clients(proxied_url):
    clients = SharedClients(relaxed_settings(redis_url=proxied_url))
    yield clients
    await clients.close()


async def echo_while_stalled(clients, redis_proxy, *words):
    """Start a call for each word, all in one round trip whose replies are held back."""
    await clients.of("a").execute(("PING",))
    sent = redis_proxy.client_bytes
    redis_proxy.stall("server")
    calls = [asyncio.create_task(clients.of(word).execute(("ECHO", word))) for word in words]
    await until(lambda: redis_proxy.client_bytes > sent)
    return calls


async def test_an_error_reply_fails_only_its_own_call(clients, redis_proxy):
    first, failed, last = await asyncio.gather(
        clients.of("a").execute(("ECHO", "1"), ("ECHO", "2")),
        clients.of("b").execute(("XPENDING", "b", "nobody"), ("ECHO", "3")),
        clients.of("c").execute(("ECHO", "4")),
        return_exceptions=True,
    )
    assert (first, type(failed), last) == ([b"1", b"2"], ResponseError, [b"4"])
    assert redis_proxy.connections == 1


async def test_a_canceled_call_leaves_the_others_their_replies(clients, redis_proxy, redis_client):
    canceled, other = await echo_while_stalled(clients, redis_proxy, "a", "b")
    unsent = asyncio.create_task(clients.of("c").execute(("SET", "c", 1)))
    await asyncio.sleep(0)
    canceled.cancel()
    unsent.cancel()
    await asyncio.wait([canceled, unsent])
    redis_proxy.resume()
    assert await other == [b"b"]
    assert await clients.of("c").execute(("GET", "c")) == [None]
    assert redis_proxy.connections == 1


async def test_a_broken_round_trip_fails_its_calls_and_the_next_reconnects(clients, redis_proxy):
    calls = await echo_while_stalled(clients, redis_proxy, "a", "b")
    later = asyncio.create_task(clients.of("c").execute(("ECHO", "c")))
    redis_proxy.cut()
    redis_proxy.resume()
    assert set(map(type, await asyncio.gather(*calls, return_exceptions=True))) == {BrokerUnavailableError}
    assert await later == [b"c"]


async def test_closing_ends_a_round_trip_and_the_calls_behind_it(clients, redis_proxy):
    (sent,) = await echo_while_stalled(clients, redis_proxy, "a")
    unsent = asyncio.create_task(clients.of("b").execute(("ECHO", "b")))
    await asyncio.sleep(0)
    await clients.close()
    await until(unsent.done)
    for call in (sent, unsent):
        with pytest.raises(BrokerUnavailableError, match="closed"):
            await call
