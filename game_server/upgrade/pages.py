"""Tells the player at a page of protocol 1 to load it again. The hub would only close it, again and again."""

from __future__ import annotations

import asyncio
import contextlib
import json

from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed

from game_server.messages import ERRORS

__all__ = ["turn_away_old_page"]

_FIRST_WAIT = 1.0
"""Such a page speaks at once. Whatever is silent for so long is the hub's."""
_STAY = 4.0
"""Seconds for which the page shows an error. Then it is closed, and comes back or shows that it has stopped."""
_ANSWERS = 5


async def turn_away_old_page(websocket: ServerConnection) -> bool:
    """Returns False if the client is none. Its first message can then be received again."""
    if websocket.request is None or "Origin" not in websocket.request.headers:
        return False
    try:
        async with asyncio.timeout(_FIRST_WAIT):
            message = await websocket.recv(decode=False)
    except (TimeoutError, ConnectionClosed):
        return False
    if not message.startswith(b'{"op":'):
        _put_back(websocket, message)
        return False
    with contextlib.suppress(TimeoutError, ConnectionClosed, ValueError, AttributeError, RecursionError):
        async with asyncio.timeout(_STAY):
            for _ in range(_ANSWERS):
                # The page translates this code into "Load the page again", and keeps its seat.
                error = {"op": "error", "code": "version", "message": ERRORS["version"].message, "retryable": False}
                await websocket.send(json.dumps(error | {"ref": json.loads(message).get("ref")}))
                message = await websocket.recv(decode=False)
    await websocket.close()
    return True


def _put_back(websocket: ServerConnection, message: bytes) -> None:
    """For one call only, so that later messages cost nothing more."""

    async def once(decode: bool | None = None) -> bytes:
        del vars(websocket)["recv"]
        return message

    vars(websocket)["recv"] = once
