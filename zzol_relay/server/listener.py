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
from collections.abc import Iterator, Sized
from http import HTTPStatus
from typing import Any, cast

import httptools
import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.protocol import OPEN
from websockets.server import ServerProtocol

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.log import get_logger
from zzol_relay.hub import Hub
from zzol_relay.hub.wire.request_limits import HEAD_TOO_LARGE, MAX_HEAD, RefusalLog
from zzol_relay.server.handshakes import PER_TURN, Handshakes

__all__ = ["SOCKET_PATH", "Listener", "listen"]

_log = get_logger("zzol_relay.server")

SOCKET_PATH = "/connection/websocket"

_HANDSHAKE = f"GET {SOCKET_PATH}".encode()
_LOCAL_ORIGIN = re.compile(r"https?://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?")
_BLANK_LINE = re.compile(rb"\n\r?\n")
_LOG_INTERVAL = 10.0
_KEEP_ALIVE = 75
"""Longer than the 60 s of most load balancers, so that they do not send a call into a closing connection."""
_BACKLOG = 2048
"""Connections that wait in the kernel to be accepted, such as a crowd that comes back after a restart."""
_GRACEFUL_SHUTDOWN = 3
_MAX_QUEUED_FRAMES = 16
"""Frames of a client that the hub has not taken yet. With more, the connection stops reading."""
_CLOSE_TIMEOUT = 10.0


def listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigurationError(f"cannot listen on {host}, port {port}: {error.strerror or error}") from None


class Listener(uvicorn.Server):
    """Serves ``app`` and the hub until ``should_exit`` is set. ``local_pages`` allows all origins on this machine."""

    def __init__(self, app: ASGIApp, hub: Hub, *, http_timeout: float, local_pages: bool) -> None:
        http = functools.partial(_Http, http_timeout, Handshakes(hub._note_overload), RefusalLog(_log))
        config = uvicorn.Config(
            app,
            http=cast("Any", http),
            ws=cast("Any", _WebSockets(hub, local_pages).connection),
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            backlog=_BACKLOG,
            # The hub and the API have limits of their own. This one would refuse the probes too.
            limit_concurrency=None,
            timeout_keep_alive=_KEEP_ALIVE,
            timeout_graceful_shutdown=_GRACEFUL_SHUTDOWN,
        )
        super().__init__(config)

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        # In each turn, uvloop accepts one connection from each socket. In the long turns of an overload, calls and
        # probes would wait for seconds behind the clients that are to be refused.
        with contextlib.ExitStack() as stack:
            copies = [stack.enter_context(each.dup()) for each in sockets or () for _ in range(PER_TURN - 1)]
            await super().serve(sockets and sockets + copies)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which drains the hub first."""
        yield


class _Http(HttpToolsProtocol):
    """uvicorn's protocol with the parser in C, and what that lacks.

    It closes a connection that takes longer than ``timeout`` to send its request, or whose headers do not end. It also
    ignores an offer of HTTP/2, which Java's HttpClient makes with every call: the parser would drop the body. A bare
    line feed ends a header, as in scripts that write requests by hand, but not the size of a chunk.
    """

    def __init__(self, timeout: float, handshakes: Handshakes, log: RefusalLog, **options: Any) -> None:
        super().__init__(**options)
        self._handshakes = handshakes
        self._log = log
        self._is_new, self._has_turn = True, False
        self._timeout = timeout
        self._deadline: asyncio.TimerHandle | None = None
        self._incomplete = True
        self._head = 0
        """Bytes that have come since the last piece of a body, or the end of a request."""
        self._in_head = True
        self._head_ends_with = b""
        self._refusal = ""
        """Of an invalid request. It waits for the answers to those before it."""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.flow = _Flow(transport, self.pipeline)
        self._watch(True)

    def data_received(self, data: bytes) -> None:
        is_first, self._is_new = self._is_new, False
        if is_first and data.startswith(_HANDSHAKE):
            # Parsing waits too: thousands of handshakes can arrive in one turn.
            self._watch(False)
            self._handshakes.add(self.transport, functools.partial(self._take_in_turn, data))
        else:
            self._take(data)

    def _take_in_turn(self, data: bytes) -> None:
        self._has_turn = True
        self._take(data)
        self._has_turn = False

    def _take(self, data: bytes) -> None:
        if self._refusal:
            return
        self._unset_keepalive_if_required()
        self._incomplete = True
        self._head += len(data)
        if self._in_head:
            data = _with_crlf(self._head_ends_with, data)
        end = data[-2:]
        try:
            while data:
                data = self._parse(data)
        except httptools.HttpParserError:
            self._log.refused("a request", "it is not valid HTTP; if it is HTTPS, end TLS in your proxy")
            self._refuse("Invalid HTTP request received.")
            return
        if self._head > MAX_HEAD:
            self._log.refused("a request", HEAD_TOO_LARGE)
            self._refuse(f"The headers have over {MAX_HEAD} bytes.")
        self._head_ends_with = (self._head_ends_with + end)[-2:] if self._incomplete and self._in_head else b""
        self._watch(self._incomplete)

    def _refuse(self, text: str) -> None:
        """The requests before this one are carried out, and their callers must not take the 400 for their answer."""
        if self.pipeline and self.cycle.more_body:
            self.pipeline.popleft()
        elif self.cycle is None or self.cycle.response_complete or self.cycle.more_body:
            self.send_400_response(text)
            return
        self._refusal = text

    def on_response_complete(self) -> None:
        was_last = not self.pipeline
        super().on_response_complete()
        if self._refusal and was_last and not self.transport.is_closing():
            self.send_400_response(self._refusal)

    def _parse(self, data: bytes) -> bytes:
        """Returns what must be parsed again."""
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            if self._should_upgrade():
                self._incomplete = False
                if self._has_turn:
                    self.handle_websocket_upgrade()
                else:
                    self._handshakes.add(self.transport, self.handle_websocket_upgrade)
                return b""
            method, version = self.parser.get_method(), self.parser.get_http_version().encode()
            if method == b"CONNECT":
                raise httptools.HttpParserError from None
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
            headers = b"".join(b"%b: %b\r\n" % each for each in self.headers if each[0] != b"upgrade")
            return b"%b %b HTTP/%b\r\n%b\r\n%b" % (method, self.url, version, headers, data[upgrade.args[0] :])
        return b""

    def handle_websocket_upgrade(self) -> None:
        super().handle_websocket_upgrade()
        # It refers back to this object, so both would stay until a full garbage collection.
        self.parser = None  # type: ignore[assignment]

    def on_message_begin(self) -> None:
        self._incomplete = True
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._head = 0
        if not self.parser.should_upgrade():
            self._in_head = False
            super().on_headers_complete()
        else:
            self.scope["method"] = self.parser.get_method().decode()

    def on_body(self, body: bytes) -> None:
        self._head = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        self._incomplete, self._head, self._in_head = False, 0, True
        self._watch(False)
        if self.cycle.response_complete:
            # It was refused before its body had come, and the rest of the body has stopped this timer.
            self._unset_keepalive_if_required()
            self.timeout_keep_alive_task = self.loop.call_later(_KEEP_ALIVE, self.timeout_keep_alive_handler)
        super().on_message_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        self._watch(False)
        self._unset_keepalive_if_required()
        super().connection_lost(exc)

    def shutdown(self) -> None:
        super().shutdown()
        # An open dashboard has a response that never ends.
        if self.cycle is not None and self.cycle.response_started and self.cycle.scope["method"] == "GET":
            self.transport.close()

    def _watch(self, incomplete: bool) -> None:
        if incomplete and self._deadline is None:
            self._deadline = self.loop.call_later(self._timeout, self._time_is_up)
        elif not incomplete and self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _time_is_up(self) -> None:
        # Browsers and load balancers open connections that they never use.
        if not self._is_new:
            self._log.refused("a request", "it was not complete within the limit http_timeout")
        self.transport.abort()


def _with_crlf(before: bytes, data: bytes) -> bytes:
    """Give each line of a request's head its carriage return. ``before`` are the last bytes of the head so far."""
    blank_line = _BLANK_LINE.search(before + data)
    end = max(0, blank_line.end() - len(before)) if blank_line else len(data)
    begin = int(before.endswith(b"\r") and data.startswith(b"\n") and end > 0)
    return data[:begin] + data[begin:end].replace(b"\r\n", b"\n").replace(b"\n", b"\r\n") + data[end:]


class _Flow(FlowControl):
    """Reads on only when no request of the connection waits. uvicorn would read on after each answer, without limit."""

    def __init__(self, transport: asyncio.Transport, waiting: Sized) -> None:
        super().__init__(transport)
        self._waiting = waiting

    def resume_reading(self) -> None:
        if not self._waiting:
            super().resume_reading()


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
        connection: ServerConnection = options["create_connection"](
            protocol,
            self,
            # The hub has pings of its own.
            ping_interval=None,
            max_queue=_MAX_QUEUED_FRAMES,
            close_timeout=_CLOSE_TIMEOUT,
        )
        return connection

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
