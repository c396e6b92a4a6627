"""Connections of ASGI servers."""

import asyncio
from collections.abc import Callable, MutableMapping
from typing import Any

import anyio

from zzol_relay.hub.wire.asgi import AsgiConnection


class Socket:
    """Has left already, or never says anything."""

    scope: MutableMapping[str, Any] = {}  # noqa: RUF012

    def __init__(self, left: bool) -> None:
        self._left = left

    async def receive(self) -> MutableMapping[str, Any]:
        if not self._left:
            await asyncio.Event().wait()
        return {"type": "websocket.disconnect", "code": 1000}

    async def send(self, message: Any) -> None: ...


async def test_a_scope_that_is_cancelled_at_the_end_gets_its_own_cancellation_back():
    """Starlette's test client cancels a scope right after the disconnect."""
    connection = AsgiConnection(Socket(left=True))
    await connection.read(print)
    with anyio.CancelScope() as scope:
        asyncio.get_running_loop().call_soon(scope.cancel)
        await connection.finish()
    assert scope.cancelled_caught


async def test_a_scope_that_is_cancelled_while_reading_gets_its_own_cancellation_back():
    connection = AsgiConnection(Socket(left=False))
    with anyio.CancelScope() as scope:
        asyncio.get_running_loop().call_soon(scope.cancel)
        await connection.read(print)
    assert scope.cancelled_caught
    await connection.finish()


class QueueSocket(Socket):
    """Like uvicorn's, its ``receive`` yields to the event loop only if no message is ready."""

    def __init__(self, *texts: str | None) -> None:
        self.texts: asyncio.Queue[str | None] = asyncio.Queue()
        for text in texts:
            self.texts.put_nowait(text)

    async def receive(self) -> MutableMapping[str, Any]:
        text = await self.texts.get()
        return {"type": "websocket.disconnect"} if text is None else {"type": "websocket.receive", "text": text}


async def read_all(socket: Socket, on_message: Callable[[bytes], None]) -> None:
    connection = AsgiConnection(socket)
    try:
        await connection.read(on_message)
    finally:
        await connection.finish()


async def test_clients_with_many_ready_messages_take_turns():
    received: list[bytes] = []
    sockets = [QueueSocket(*"abcd", None), QueueSocket(*"1234", None)]
    await asyncio.gather(*(read_all(socket, received.append) for socket in sockets))
    assert b"".join(received) == b"a1b2c3d4"
