"""The figures that the sampler derives from successive samples."""

import pytest

from tests.support.consumers import ORDERS
from tests.support.databases import ON_ONE_DATABASE
from zzol_relay.operations.sampler import Sampler

pytestmark = [pytest.mark.usefixtures("relay_tables")]


@pytest.mark.timed
@ON_ONE_DATABASE
def test_a_slow_redis_does_not_turn_one_heartbeat_into_a_rate_of_zero(engine, make_relay, redis_client):
    relay = make_relay(engine, [ORDERS], start=False, heartbeat_interval=60)
    relay.beat()
    sampler = Sampler(relay._process.operator)
    assert sampler.sample().now.rates is None
    redis_client.client_pause(600)
    assert sampler.sample().now.rates is None
