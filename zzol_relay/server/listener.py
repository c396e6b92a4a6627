"""One port for HTTP and WebSockets.

uvicorn serves HTTP. It hands each WebSocket to the websockets library, not to ASGI: only there can the hub encode a
frame once for a whole room, and limit the frames of a client.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
import socket
import time
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, cast

import h11
import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol
from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.protocol import OPEN
from websockets.server import ServerProtocol

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.log import get_logger
from zzol_relay.hub import Hub

__all__ = ["SOCKET_PATH", "Listener", "listen"]

_log = get_logger("zzol_relay.server")

SOCKET_PATH = "/connection/websocket"

_LOCAL_ORIGIN = re.compile(r"https?://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?")
_LOG_INTERVAL = 10.0
_KEEP_ALIVE = 75
"""Longer than the 60 s of most load balancers, so that they do not send a call into a closing connection."""


def listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigurationError(f"cannot listen on {host}, port {port}: {error.strerror or error}") from None


class Listener(uvicorn.Server):
    """Serves ``app`` and the hub until ``should_exit`` is set. ``local_pages`` allows all origins on this machine."""

    def __init__(self, app: ASGIApp, hub: Hub, *, http_timeout: float, local_pages: bool) -> None:
        config = uvicorn.Config(
            app,
            http=cast("Any", functools.partial(_Http, http_timeout)),
            ws=cast("Any", _WebSockets(hub, local_pages).connection),
            lifespan="off", log_config=None, access_log=False, server_header=False,
            timeout_keep_alive=_KEEP_ALIVE, timeout_graceful_shutdown=3,
        )  # fmt: skip
        super().__init__(config)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which drains the hub first."""
        yield


class _Http(H11Protocol):
    """Closes a connection that takes longer than ``timeout`` to send its request. uvicorn would wait for ever."""

    def __init__(self, timeout: float, **options: Any) -> None:
        super().__init__(**options)
        self._timeout = timeout
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._watch(True)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch(self.transport.get_protocol() is self and self.conn.their_state in (h11.IDLE, h11.SEND_BODY))

    def connection_lost(self, exc: Exception | None) -> None:
        self._watch(False)
        super().connection_lost(exc)

    def shutdown(self) -> None:
        super().shutdown()
        # An open dashboard has a response that never ends.
        if self.conn.our_state is h11.SEND_BODY and self.scope["method"] == "GET":
            self.transport.close()

    def _unsupported_upgrade_warning(self) -> None:
        """Java's HttpClient offers HTTP/2 with every call. That is no reason for a warning."""

    def _watch(self, incomplete: bool) -> None:
        if incomplete and self._deadline is None:
            self._deadline = self.loop.call_later(self._timeout, self.transport.abort)
        elif not incomplete and self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class _WebSockets:
    """Takes the place of ``websockets.serve()``, which cannot take over a connection of another server."""

    def __init__(self, hub: Hub, local_pages: bool) -> None:
        self._hub = hub
        self._local_pages = local_pages
        self._next_log = 0.0
        self._options = hub.websocket_options
        self.handler_tasks: set[asyncio.Task[Any] | None] = set()

    def connection(self, **of_uvicorn: Any) -> ServerConnection:
        options = self._options
        protocol = ServerProtocol(select_subprotocol=options["select_subprotocol"], max_size=options["max_size"])
        # The hub has pings of its own.
        return cast("ServerConnection", options["create_connection"](protocol, self, ping_interval=None))

    def _check(self, connection: ServerConnection, request: Request) -> Response | None:
        if request.path.partition("?")[0] != SOCKET_PATH:
            return connection.respond(HTTPStatus.NOT_FOUND, f"the WebSocket is at {SOCKET_PATH}\n")
        if self._local_pages and _LOCAL_ORIGIN.fullmatch(",".join(request.headers.get_all("Origin"))):
            del request.headers["Origin"]
        refusal: Response | None = self._options["process_request"](connection, request)
        # Browsers do not show the reason. Not each time: everybody who can reach the port could fill the log.
        if refusal and refusal.status_code == HTTPStatus.FORBIDDEN and time.monotonic() >= self._next_log:
            self._next_log = time.monotonic() + _LOG_INTERVAL
            origin = ",".join(request.headers.get_all("Origin"))[:200].encode("ascii", "replace").decode()
            about = {"origin": origin}
            if origin == "null":
                _log.warning("refused a web page; if it is yours, serve it from an address, not a file", extra=about)
            else:
                _log.warning("refused a web page; if it is yours, add it to origins (--origin)", extra=about)
        return refusal

    # A connection calls the following methods of its server.

    def is_serving(self) -> bool:
        return True

    def start_connection_handler(self, connection: ServerConnection) -> None:
        """Newer versions of the library do this themselves."""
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
