"""``http_stream`` and ``sse`` at one server."""

import pytest

from tests.support.http_clients import http_peer
from tests.support.hub import add
from tests.support.waiting import until

ON_BOTH_SERVERS = pytest.mark.parametrize("adapter", ["listener", "asgi"])


@ON_BOTH_SERVERS
@pytest.mark.parametrize("transport", ["http_stream", "sse"])
async def test_a_client_gets_events_and_recovers_at_another_server(serve_http, http, redis_client, adapter, transport):
    first = await serve_http(adapter)
    second = await serve_http(adapter)
    peer = await http_peer(http, first, "A", transport=transport, via=second)
    assert [client.transport for client in first.hub.clients] == [transport]
    add(redis_client, "A", 1, "ü\n2")
    await peer.has(1, "ü\n2")
    await peer.cut()
    await until(lambda: first.closed() == ["left"])
    add(redis_client, "A", 3)
    again = await http_peer(http, second, "A", transport=transport, like=peer)
    await again.has(3)
