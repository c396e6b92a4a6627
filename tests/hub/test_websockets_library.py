"""The hub uses parts of the websockets library that are not documented: a connection's ``transport``, ``protocol``,
``loop``, ``send_data``, ``data_received`` and ``process_event``.

If this fails after an update of the library, check ``zzol_relay/hub/websockets.py`` before you raise the version limit.
"""

import asyncio
from importlib.metadata import version

import pytest

from tests.support.hub import add
from tests.support.waiting import until
from zzol_relay.hub import CloseCode

PING, FIRST_PART, NEXT_PART = (kind + b"\x80\0\0\0\0" for kind in (b"\x89", b"\x01", b"\x00"))


async def test_with_compression_the_library_makes_the_frames(serve, redis_client):
    server = await serve("deflate")
    peer = await server.peer("A", compression="deflate")
    assert peer.websocket.protocol.extensions
    add(redis_client, "A", "a" * 70_000, "ü")
    await peer.has("a" * 70_000, "ü")


async def test_an_unfinished_handshake_times_out(serve):
    server = await serve(handshake_timeout=0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    assert await asyncio.wait_for(reader.read(), 8) == b""
    writer.close()


@pytest.mark.parametrize("flood", [PING * 20_000, FIRST_PART + NEXT_PART * 20_000], ids=["pings", "fragments"])
async def test_a_flood_of_frames_closes_only_its_client(flood, serve, redis_client):
    server = await serve()
    good, bad = await server.peer("A"), await server.peer("A")
    bad.websocket.transport.write(flood)
    assert await bad.closed() == CloseCode.FLOOD
    assert server.refused() == ["frames"]
    add(redis_client, "A", 1)
    await good.has(1)


@pytest.mark.skipif(
    tuple(map(int, version("websockets").split(".")[:2])) < (17, 4),
    reason="older versions take a message of any number of parts",
)
async def test_a_message_with_too_many_parts_causes_no_error_in_the_server(serve, caplog):
    server = await serve(frames_burst=20_000)
    peer = await server.peer("A")
    peer.websocket.transport.write(FIRST_PART + NEXT_PART * 10_000)
    assert await peer.closed() == CloseCode.TOO_BIG
    await until(server.closed, 30)
    assert "connection handler failed" not in caplog.text
