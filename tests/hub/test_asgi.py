"""Connections of ASGI servers."""

import asyncio
from collections.abc import MutableMapping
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
