"""Take each WebSocket over from uvicorn, and pass it to the hub as a websockets library connection.

This module relies on websockets internals: ``ServerConnection.handshake`` and ``transport``, and the members that a
connection expects its server to have (``is_serving``, ``handler``, ``handler_tasks`` and ``start_connection_handler``).
"""

from __future__ import annotations

import asyncio
import re
from http import HTTPStatus
from typing import Any

from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.protocol import OPEN
from websockets.server import ServerProtocol

from zzol_relay.base.log import get_logger
from zzol_relay.hub import Hub
from zzol_relay.hub.hub import log_refused_origins_to

_log = get_logger("zzol_relay.server")

SOCKET_PATH = "/connection/websocket"

LOCAL_ORIGIN = re.compile(r"https?://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?")
_MAX_QUEUED_FRAMES = 16
"""The connection stops reading when more than this many incoming frames are waiting for the hub."""
_CLOSE_TIMEOUT_SECONDS = 10.0


class WebSocketServer:
    """Replaces ``websockets.serve()``, which can't adopt a connection that another server has accepted."""

    def __init__(self, hub: Hub, *, local_pages: bool) -> None:
        self._hub = hub
        self._local_pages = local_pages
        log_refused_origins_to(hub, _log)
        self._options = hub.websocket_options
        self.handler_tasks: set[asyncio.Task[Any] | None] = set()

    def connection(self, **uvicorn_options: Any) -> ServerConnection:
        """Create a connection. uvicorn calls this for each handshake, in place of its own WebSocket protocol class."""
        options = self._options
        protocol = ServerProtocol(select_subprotocol=options["select_subprotocol"], max_size=options["max_size"])
        connection: ServerConnection = options["create_connection"](
            protocol,
            self,
            # The hub sends its own pings.
            ping_interval=None,
            max_queue=_MAX_QUEUED_FRAMES,
            close_timeout=_CLOSE_TIMEOUT_SECONDS,
        )
        return connection

    def _check(self, connection: ServerConnection, request: Request) -> Response | None:
        if request.path.partition("?")[0] != SOCKET_PATH:
            return connection.respond(HTTPStatus.NOT_FOUND, f"the WebSocket is at {SOCKET_PATH}\n")
        if self._local_pages and LOCAL_ORIGIN.fullmatch(_origin_of(request)):
            del request.headers["Origin"]
        refusal: Response | None = self._options["process_request"](connection, request)
        return refusal

    # The server interface that ``ServerConnection`` expects.

    def is_serving(self) -> bool:
        return True

    def start_connection_handler(self, connection: ServerConnection) -> None:
        """Start the connection's handler task. Newer websockets versions do this without calling this method."""
        self.handler_tasks.add(asyncio.create_task(self.handler(connection)))

    async def handler(self, connection: ServerConnection) -> None:
        try:
            async with asyncio.timeout(self._options["open_timeout"]):
                await connection.handshake(self._check, server_header=None)
            if connection.state is OPEN:
                await self._hub.websocket_handler(connection)
        except (TimeoutError, ConnectionClosed):
            _log.debug("a client did not finish its handshake")
        except Exception:
            _log.exception("a WebSocket failed")
        finally:
            connection.transport.abort()
            self.handler_tasks.discard(asyncio.current_task())


def _origin_of(request: Request) -> str:
    """Return the ``Origin`` header. Repeated headers are joined, so that they can't match an allowed origin."""
    return ",".join(request.headers.get_all("Origin"))
