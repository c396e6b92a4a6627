"""The hub under both kinds of servers: the websockets library, and FastAPI under uvicorn."""

import asyncio
import gc
import weakref
from typing import Any

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from tests.support.hub import add
from tests.support.waiting import until
from zzol_relay.hub import CloseCode

pytestmark = pytest.mark.parametrize("adapter", ["websockets", "asgi"])


async def test_clients_get_the_entries_of_their_channels(adapter, serve, redis_client):
    server = await serve(adapter)
    ann, bob = await server.peer("A"), await server.peer("B")
    await bob.ask("subscribe", channel="chat:A")
    texts = ["ü" * number for number in (*range(200), 20_000)]
    add(redis_client, "A", *texts)
    await ann.has(*texts)
    add(redis_client, "B", b'{\n"two": "lines"}')
    await bob.has({"two": "lines"})
    await server.relay.publish("chat:A", "said", 1)
    await bob.has({"two": "lines"}, 1)
    await ann.has(*texts)


@pytest.mark.extended
async def test_protobuf_is_chosen_by_its_subprotocol(adapter, serve):
    server = await serve(adapter, tokens=None)
    offered: Any = ["other", "centrifuge-protobuf"]
    async with connect(server.url, proxy=None, subprotocols=offered) as client:
        # Four bytes: id 1, and an empty connect.
        await client.send(b"\x04\x08\x01\x22\x00")
        assert (await client.recv())[1:4] == b"\x08\x01\x2a"
        await client.send(b"\x09\x08")
        await client.wait_closed()
        assert (client.subprotocol, client.close_code) == ("centrifuge-protobuf", CloseCode.BAD_REQUEST)


@pytest.mark.extended
async def test_a_bad_message_closes_only_its_client(adapter, serve, redis_client):
    server = await serve(adapter, max_message=10_000)
    good = await server.peer("A")
    for message, code in {
        "nonsense": CloseCode.BAD_REQUEST,
        "": CloseCode.BAD_REQUEST,
        b"\xff": CloseCode.BAD_REQUEST,
        '{"id": 1, "rpc": {"data": ' + "[" * 9000: CloseCode.BAD_REQUEST,
        '{"send": {"data": 1}}': CloseCode.BAD_REQUEST,
        '{"id": 1, "connect": {"token": "forged"}}': CloseCode.INVALID_TOKEN,
        '{"id": 1, "connect": {}}': CloseCode.INVALID_TOKEN,
        "{}\n" * 3000: CloseCode.FLOOD,
        "x" * 10_001: CloseCode.TOO_BIG,
    }.items():
        bad = await server.open()
        await bad.websocket.send(message)
        assert await bad.closed() == code, message[:50]
    add(redis_client, "A", 1)
    await good.has(1)
    await until(lambda: len(server.hub) == 1)


@pytest.mark.extended
async def test_refused_handshakes_get_an_http_status(adapter, serve):
    server = await serve(adapter, connections=2, origins=["https://game.example"])

    async def status(**options):
        with pytest.raises(InvalidStatus) as refused:
            await server.open(**options)
        return refused.value.response.status_code

    assert await status(origin="https://evil.example") == 403
    # uvicorn refuses a repeated header itself.
    assert await status(origin="https://game.example", additional_headers=[("Origin", "https://evil")]) in (400, 403)
    await server.peer(origin="https://game.example")
    await server.peer(origin=f"http://127.0.0.1:{server.port}")
    assert await status() == 503
    assert set(server.refused()) == {"origin", "full"}


async def test_a_drain_closes_in_batches_and_clients_recover_elsewhere(adapter, serve, redis_client):
    server, other = await serve(adapter), await serve(adapter)
    peers = [await server.peer("A") for _ in range(5)]
    draining = asyncio.create_task(server.hub.drain(60, batch=2, pause=60))
    assert [await peer.closed() for peer in peers[:2]] == [CloseCode.SHUTDOWN] * 2
    with pytest.raises(InvalidStatus, match="503"):
        await server.open()
    add(redis_client, "A", 1)
    await peers[2].has(1)
    await (await other.peer("A", like=peers[0])).has(1)
    draining.cancel()
    assert await server.hub.drain(0.1, batch=1, pause=60) >= 2
    await until(lambda: server.closed() == ["shutdown"] * 5)


@pytest.mark.extended
async def test_a_client_that_never_reads_is_closed_at_its_limit(adapter, serve, redis_client):
    server = await serve(adapter, max_buffered=200_000)
    good, _ = await server.peer("A"), await server.deaf_peer()
    for number in range(1, 40):
        add(redis_client, "A", "x" * 60_000)
        await good.has(*["x" * 60_000] * number)
        assert max(client.unsent for client in server.hub.clients) <= 261_000
    await until(lambda: server.closed() == ["slow"])


@pytest.mark.extended
async def test_a_client_that_lags_gets_the_newest_of_each_kind_and_all_other_events(adapter, serve, redis_client):
    server = await serve(adapter, max_buffered=10_000_000)
    good, slow = await server.peer("A"), await server.deaf_peer()
    filler = ["x" * 50_000] * 30
    add(redis_client, "A", *filler)
    await good.has(*filler)
    away = await server.peer(like=good)
    sent = ["ann 1", "bob 1", "said", "ann 2", "bob 2", "said", "ann 3"]
    for text in sent:
        await server.relay.publish("room:A", "t", text, latest=None if text == "said" else text[:3])
    await good.has(*filler, *sent)
    slow.websocket.transport.resume_reading()
    await slow.has(*filler, "said", "bob 2", "said", "ann 3")
    assert (await away.subscribe())["recovered"]
    await away.has("said", "bob 2", "said", "ann 3")


@pytest.mark.extended
async def test_clients_leave_nothing_behind(adapter, serve):
    server = await serve(adapter)
    seen: weakref.WeakSet[Any] = weakref.WeakSet()
    for number in range(20):
        peer = await server.peer(f"R{number}")
        seen.update(server.hub.clients)
        await (peer.cut() if number % 2 else peer.websocket.close())
    await until(lambda: not server.hub.clients and gc.collect() >= 0 and not seen)
