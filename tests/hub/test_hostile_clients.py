"""A client gains nothing by good timing, and cannot keep the server busy."""

import asyncio
import socket
import struct
import time

import pytest
from websockets.frames import Frame, Opcode

from tests.support.hub import NEIGHBOUR, TOKENS, add
from tests.support.waiting import until


async def test_a_token_that_allows_less_also_stops_a_subscription_that_is_under_way(serve):
    async def snapshot(member):
        await peer.ask("refresh", token=TOKENS.issue("ann"))

    peer = await (await serve(snapshot=snapshot)).peer()
    assert (await peer.subscribe_retrying()).get("code") == 103


async def test_a_flood_ends_also_if_its_client_has_closed_already(serve):
    server = await serve(subscriptions=1)
    peer = await server.open()
    frames = Frame(Opcode.TEXT, b'{"id":1}\n' * 1000), Frame(Opcode.CLOSE, b"")
    peer.websocket.transport.write(b"".join(frame.serialize(mask=True) for frame in frames))
    await until(server.closed)
    assert len(server.refused()) < 500


async def test_answers_to_a_client_that_has_gone_do_not_fill_the_log(serve, caplog):
    server = await serve()
    peer = await server.open()
    reset_on_close = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
    peer.websocket.transport.get_extra_info("socket").setsockopt(*reset_on_close)
    await peer.websocket.send('{"id":1}\n' * 500)
    await peer.cut()
    await until(server.closed)
    assert caplog.text.count("socket.send()") == 0


async def test_a_client_that_makes_a_callback_fail_does_not_fill_the_log(serve, caplog):
    server = await serve(rpc=lambda client, method, data: data["text"])
    peer = await server.peer()
    await asyncio.gather(*(peer.ask("rpc", data={}) for _ in range(5)))
    assert (caplog.text.count("a command failed"), server.refused()) == (1, ["internal"] * 5)


async def test_a_failing_send_callback_is_logged_once_per_client(serve, caplog):
    server = await serve(send=lambda client, data: data["text"])
    peer = await server.peer()
    await peer.websocket.send('{"send": {"data": {}}}\n' * 5)
    await until(lambda: server.refused() == ["internal"] * 5)
    assert caplog.text.count("a command failed") == 1
    assert "KeyError" in caplog.text


@pytest.mark.extended
async def test_a_client_cannot_make_the_hub_read_the_past_without_pause(serve, redis_client):
    peer = await (await serve(history_entries=5000)).peer("A")
    ancient = peer.positions["room:A"]
    await asyncio.to_thread(add, redis_client, NEIGHBOUR, *range(5001))
    other = await (await serve(history_entries=5000)).peer()
    began = time.monotonic()
    for _ in range(5):
        assert (await other.subscribe(flag=2, **ancient))["code"] == 112
    # A slow machine only makes this more true.
    assert time.monotonic() - began >= 0.39
