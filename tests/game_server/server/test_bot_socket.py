"""The WebSocket of the bots, with a server that misbehaves."""

import asyncio

import pytest
from websockets.asyncio.server import Server, serve

from game_server.demo.bot_socket import BotSocket

pytestmark = pytest.mark.integration


def url(server: Server) -> str:
    return f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_parts_are_joined_and_a_broken_message_is_logged(caplog):
    async def handler(websocket):
        await websocket.send(['{"a"', ":1}"])
        await websocket.send("no JSON")

    got: list[object] = []
    async with serve(handler, "127.0.0.1", 0) as server:
        socket = BotSocket(got.append)
        await socket.open(url(server))
        await socket.wait_closed()
    assert got == [{"a": 1}]
    assert "could not handle a message" in caplog.text


async def test_a_server_that_dies_in_the_handshake_causes_a_connection_error():
    def die(websocket, request):
        websocket.transport.abort()

    async with serve(lambda websocket: websocket.wait_closed(), "127.0.0.1", 0, process_request=die) as server:
        with pytest.raises(ConnectionError):
            await BotSocket(print).open(url(server))


async def test_a_cancelled_handshake_leaves_no_connection():
    connections = []

    async def cancel(websocket, request):
        connections.append(websocket)
        opening.cancel()

    async with serve(lambda websocket: websocket.wait_closed(), "127.0.0.1", 0, process_request=cancel) as server:
        opening = asyncio.create_task(BotSocket(print).open(url(server)))
        await asyncio.wait((opening,))
        await asyncio.wait_for(connections[0].wait_closed(), 10)
