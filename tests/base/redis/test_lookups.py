"""Connections that open at the same time share one query to the Sentinels or the cluster."""

import asyncio
import threading
from urllib.parse import urlsplit

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.redis.connections.async_client import Connector
from zzol_relay.base.redis.connections.cluster import ClusterNodes, SlotMap
from zzol_relay.base.redis.connections.sentinel import Primary


@pytest.mark.parametrize("kind", ["sentinel", "cluster"])
@pytest.mark.parametrize("fails", [False, True])
async def test_concurrent_connections_share_a_query_and_later_ones_ask_again(kind, fails, redis_server, monkeypatch):
    address = ("127.0.0.1", urlsplit(redis_server.url).port)
    login = urlsplit(redis_server.url).netloc.rpartition("@")[0]
    all_are_waiting = threading.Event()
    queries = []

    def query(self):
        queries.append(self)
        assert all_are_waiting.wait(MAX_WAIT)
        if fails and len(queries) == 1:
            raise RedisConnectionError("nobody knows")
        return address if kind == "sentinel" else SlotMap(((0, 16383, address),))

    monkeypatch.setattr(Primary, "discover", query)
    monkeypatch.setattr(ClusterNodes, "_query_slots", query)
    path = f"/service-{fails}" if kind == "sentinel" else ""
    url = f"{kind}://{login}@127.0.0.1:{address[1]}{path}"
    connectors = [Connector(url, timeout=MAX_WAIT + fails, key=str(number)) for number in range(8)]
    opening = asyncio.gather(*(each.open() for each in connectors), return_exceptions=True)
    asyncio.get_running_loop().call_soon(all_are_waiting.set)
    for result in await opening:
        if fails:
            assert str(result) == "nobody knows"
        else:
            result.close()
    assert len(queries) == 1
    (await connectors[0].open()).close()
    assert len(queries) == 2
