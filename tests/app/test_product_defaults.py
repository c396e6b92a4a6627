"""Each main path of an event, with the pauses and time limits that users have. Other tests have their own.

On a slow machine these limits fire. Events then take another way, and the result must be the same.
"""

import asyncio

import pytest

from tests.support.consumers import ORDERS, order, write
from tests.support.consumers import record as record_orders
from tests.support.hub import serving
from tests.support.outbox import STREAMS, record
from tests.support.procedures import commit_one
from tests.support.streams import entries, statuses, values
from tests.support.waiting import until, wait_until
from zzol_relay import BrokerError, Settings, sql_api
from zzol_relay.hub import Limits

pytestmark = [pytest.mark.product_defaults, pytest.mark.usefixtures("relay_tables")]


@pytest.mark.parametrize("mode", ["hybrid", "polling"])
def test_from_a_commit_to_the_stream(mode, engine, make_relay, redis_server, redis_client):
    relay = make_relay(engine, STREAMS, mode=mode)
    assert relay.settings == Settings(redis_url=redis_server.url, mode=mode)
    record(relay, engine, count=3)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 3})
    assert values(redis_client) == [0, 1, 2]


def test_from_sql_to_the_stream(engine, make_relay, redis_client):
    make_relay(engine, STREAMS)
    sql_api.install(engine, STREAMS)
    commit_one(engine.url)
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 1})
    assert [entry.sequence for entry in entries(redis_client)] == [1]


def test_from_a_commit_to_a_consumer(engine, make_relay, effects):
    relay = make_relay(engine, [ORDERS], start=False)
    relay.consumer("billing", stream="orders")(write)
    record_orders(relay.start(), engine, [order("A", number) for number in range(3)])
    effects.wait_for(3)
    assert effects.of("A") == [0, 1, 2]


async def test_from_a_commit_and_from_publish_to_a_client(engine, make_relay):
    relay = make_relay(engine, STREAMS, start=False)
    limits = {name: getattr(Limits(), name) for name in Limits.__dataclass_fields__}
    async with relay, serving(relay, **limits) as server:
        peer = await server.peer("A")
        await asyncio.to_thread(record, relay, engine, count=2)
        await peer.has(0, 1)
        await publish_with_retries(relay, "tap")
        await until(lambda: "tap" in peer.data)


async def publish_with_retries(relay, data):
    """A direct event fails if Redis needs more than a second."""
    async with asyncio.timeout(30):
        while True:
            try:
                return await relay.publish("room:A", "t", data)
            except BrokerError:
                await asyncio.sleep(0.1)
