"""Runs the listener of ``zzol-relay serve`` for a hub of a load test, which so gets the transports over HTTP."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette

from zzol_relay.hub import Hub
from zzol_relay.server.listener import Listener

__all__ = ["listening"]


@asynccontextmanager
async def listening(hub: Hub, sock: socket.socket) -> AsyncIterator[Listener]:
    """Serve a running hub with the listener of ``zzol-relay serve``."""
    listener = Listener(Starlette(), hub, http_timeout=30, local_pages=False, http_transports=True)
    serving = asyncio.create_task(listener.serve([sock]))
    while not listener.started and not serving.done():
        await asyncio.sleep(0.01)
    try:
        yield listener
    finally:
        listener.should_exit = True
        await serving
