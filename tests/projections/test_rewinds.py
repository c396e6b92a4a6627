"""``rewound_at`` tells the states that a process kept through a Redis restart from those that came from a snapshot."""

import asyncio

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from zzol_relay import Stream

pytestmark = [ON_ONE_DATABASE, pytest.mark.extended, pytest.mark.usefixtures("relay_tables")]


async def test_only_a_restart_that_no_process_survives_rewinds_the_states(engine, make_relay, own_redis):
    def totals(relay):
        return relay.projection("totals", stream="room", state=int, apply=lambda total, _: ((total or 0) + 1, None))

    def new_relay():
        return make_relay(engine, [Stream("room")], start=False, worker=False, redis_url=own_redis.url)

    async def rewound_at():
        async with new_relay() as relay, totals(relay) as projection:
            return projection.rewound_at("A")

    async with new_relay() as relay, totals(relay) as projection:
        await projection.publish("room:A", "scored")
        created = projection.rewound_at("A")
        await asyncio.to_thread(own_redis.kill)
        await until(lambda: not projection.available)
        await asyncio.to_thread(own_redis.start)
        await until(lambda: projection.available and relay.circuit == "closed")
        await projection.publish("room:A", "scored")
    assert await rewound_at() == created > 0

    await asyncio.to_thread(own_redis.restart)
    first = await rewound_at()
    assert await rewound_at() == first > created
