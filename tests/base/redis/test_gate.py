"""A closed gate cuts off the connections of every kind of client, on every kind of Redis."""

import uuid
from contextlib import closing

import pytest
from redis.exceptions import RedisError

from loadtest.harness.cluster import start_cluster
from zzol_relay import BrokerUnavailableError, Settings
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.gate import Gate, with_gate
from zzol_relay.base.redis.connections.node_clients import NodeClients
from zzol_relay.direct.redis.guard import Guards


@pytest.fixture(params=["server", *(pytest.param(kind, marks=pytest.mark.release) for kind in ("sentinel", "cluster"))])
def url(request):
    if request.param == "cluster":
        with start_cluster() as cluster:
            yield cluster.url
    elif request.param == "sentinel":
        _, _, sentinel = request.getfixturevalue("sentinel_servers")
        yield f"sentinel://127.0.0.1:{sentinel.port}/main"
    else:
        yield request.getfixturevalue("redis_server").url


async def test_open_and_new_connections_fail_until_the_gate_opens(url):
    gate = Gate()
    settings = Settings(redis_url=with_gate(url, gate), redis_timeout=10)
    guards = Guards(settings, lambda fact: None)
    with (
        closing(Servers(settings.redis_url, timeout=10)) as servers,
        closing(AsyncClient(settings.redis_url, timeout=10, key="k")) as client,
        closing(NodeClients(settings)) as nodes,
    ):

        async def with_servers():
            servers.of("k").get("k")

        async def with_guard():
            async with guards.guard("mail", uuid.uuid4()):
                pass

        calls = (with_servers, with_guard, lambda: client.run(("GET", "k")), lambda: nodes.run_at("k", ("GET", "k")))
        for call in calls:
            await call()
            gate.reason = "taken"
            for _ in ("open connection", "new connection"):
                with pytest.raises((RedisError, BrokerUnavailableError), match="taken"):
                    await call()
            gate.reason = ""
            await call()
    await guards.close()
