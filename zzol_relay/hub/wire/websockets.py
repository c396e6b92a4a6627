"""Adapter for the ``websockets`` library (its asyncio server).

It uses parts of the library that are not documented, because the public interface would wait for slow clients and would
encode each message again for every connection. ``test_websockets_library.py`` names these parts, and
``pyproject.toml`` limits the version.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from websockets.asyncio.server import Server, ServerConnection
from websockets.exceptions import ConnectionClosed, SecurityError
from websockets.frames import DATA_OPCODES, Frame, apply_mask  # type: ignore[attr-defined]
from websockets.http11 import Request, Response
from websockets.protocol import OPEN, Event
from websockets.server import ServerProtocol

from zzol_relay.core.log import get_logger
from zzol_relay.hub.limits import Limits, TokenBucket
from zzol_relay.hub.wire.codes import CloseCode
from zzol_relay.hub.wire.connection import Frames, select_subprotocol
from zzol_relay.hub.wire.request_limits import HEAD_TOO_LARGE, MAX_HEAD, RefusalLog

if TYPE_CHECKING:
    from websockets.asyncio.connection import Connection as WebSocket


__all__ = ["BoundedServerConnection", "WebSocketConnection", "server_options"]

_log = get_logger("zzol_relay.hub")

_CLOSE_TIMEOUT = 5.0
_FLOOD_CLOSE_TIMEOUT = 1.0
_KERNEL_UNSENT = 128 * 1024
"""Without this limit the kernel takes megabytes, and the hub does not see that a client lags."""
_MAX_PIECE = 16 * 1024
_OVER_A_LIMIT = "it has too many headers (WEBSOCKETS_MAX_NUM_HEADERS), or too long a line (WEBSOCKETS_MAX_LINE_LENGTH)"


def server_options(
    limits: Limits, admission: Callable[[str | None, str], tuple[int, str] | None], refused: Callable[[str], None]
) -> dict[str, Any]:
    def process_request(connection: ServerConnection, request: Request) -> Response | None:
        # centrifuge-python before 0.7 sends this header empty, which the library would refuse.
        if request.headers.get_all("Sec-WebSocket-Protocol") == [""]:
            del request.headers["Sec-WebSocket-Protocol"]
        # Join repeated headers, so that they match nothing. The library's get() would raise.
        origins, hosts = request.headers.get_all("Origin"), request.headers.get_all("Host")
        refusal = admission(", ".join(origins) if origins else None, ", ".join(hosts))
        if refusal is None:
            return None
        status, text = refusal
        response = connection.respond(status, text + "\n")
        if status == HTTPStatus.SERVICE_UNAVAILABLE:
            response.headers["Retry-After"] = "1"
        return response

    connection = functools.partial(BoundedServerConnection, limits=limits, refused=refused, log=RefusalLog(_log))
    return {
        "create_connection": connection,
        "process_request": process_request,
        "select_subprotocol": lambda connection, offered: select_subprotocol(offered),
        "max_size": limits.max_message,
        "open_timeout": limits.handshake_timeout,
        # The protocol has pings of its own, which browsers can see.
        "ping_interval": None,
        "compression": None,
        "server_header": None,
    }


class BoundedServerConnection(ServerConnection):
    """A server connection that closes a client with 3013 if it sends too many frames.

    The library answers pings and collects fragments before the hub sees a message. Without a limit, one client could
    block the event loop with pings, and fill the memory with answers that it does not read.

    It also limits the size of the whole handshake, and logs what the library refuses because of a limit.
    """

    flood_code: int = CloseCode.FLOOD  # compat

    def __init__(
        self,
        protocol: ServerProtocol,
        server: Server,
        *,
        limits: Limits,
        refused: Callable[[str], None],
        log: RefusalLog,
        **options: Any,
    ) -> None:
        super().__init__(protocol, server, **options)
        self._frames = TokenBucket(limits.frames_per_second, limits.frames_burst, time.monotonic())
        self._refused = refused
        self._log = log
        self._head_bytes_left = MAX_HEAD
        self._flooded = False
        self.on_message: Callable[[bytes], None] | None = None
        """While this is set, it gets the messages instead of ``recv()``. That saves waking a task for each."""
        self._between_frames = False

    def data_received(self, data: bytes) -> None:
        # Most reads are one small message. The library's parser takes a tenth of all the time that such an input costs.
        if self._between_frames and self.on_message is not None and (message := _whole_message(data)) is not None:
            if self._frames.take(time.monotonic()):
                self.on_message(message)
            else:
                self._close_for_flood()
            return
        self._between_frames = False
        if self.request is None:
            data = self._read_head(data)
        self._parse(data)
        self._between_frames = not self._flooded and _expects_a_frame(self.protocol)

    def _parse(self, data: bytes) -> None:
        # One read can contain 40,000 frames. Pass it on in pieces, to stop in time.
        for begin in range(0, len(data), _MAX_PIECE):
            if self._flooded:
                return
            super().data_received(data[begin : begin + _MAX_PIECE])

    def _read_head(self, data: bytes) -> bytes:
        """Parse as much as the handshake may still have. Returns the rest, unless the handshake is refused."""
        allowed = data[: self._head_bytes_left]
        if not allowed:
            return b""
        self._head_bytes_left -= len(allowed)
        self._parse(allowed)
        if self.request is not None:
            return data[len(allowed) :]
        error = self.protocol.handshake_exc
        if error is not None:
            # The library has refused it.
            self._head_bytes_left = 0
            is_over_a_limit = isinstance(error, SecurityError) or isinstance(error.__cause__, SecurityError)
            self._log.refused("a handshake", _OVER_A_LIMIT if is_over_a_limit else "it is not valid HTTP")
        elif not self._head_bytes_left:
            self._log.refused("a handshake", HEAD_TOO_LARGE)
            text = f"The handshake is refused: {HEAD_TOO_LARGE}.\n"
            self.protocol.send_response(self.respond(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text))
            self.send_data()
        return b""

    def process_event(self, event: Event) -> None:
        if self._flooded:
            return
        if not self._frames.take(time.monotonic()):
            self._close_for_flood()
        elif self.on_message is None or not isinstance(event, Frame) or event.opcode not in DATA_OPCODES:
            super().process_event(event)
        elif event.fin:
            self.on_message(bytes(event.data))
        else:
            # The library joins the parts of this message. Later messages must not overtake it.
            self.on_message = None
            super().process_event(event)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        closed = self.protocol.close_sent
        is_our_decision = not self.protocol.close_rcvd_then_sent
        if closed is not None and closed.code == CloseCode.TOO_BIG and is_our_decision:
            self._log.refused("a message", "it is over the limit max_message, or has too many parts")
        # These refer back to the connection. It would stay in memory until a full garbage collection, which would then
        # stop the server for a tenth of a millisecond for each client that has left.
        vars(self.protocol).pop("select_subprotocol", None)
        self.protocol.parser.close()
        for error in (self.protocol.parser_exc, exc):
            if isinstance(error, EOFError | OSError):
                error.__traceback__ = None

    def _close_for_flood(self) -> None:
        self._flooded, self._between_frames = True, False
        self._refused("frames")
        if self.protocol.state is OPEN:
            self.protocol.send_close(self.flood_code, "far too many frames")
            self.send_data()
        self.loop.call_later(_FLOOD_CLOSE_TIMEOUT, self.transport.abort)


def _expects_a_frame(protocol: ServerProtocol) -> bool:
    """Whether the library's parser, a chain of generators, waits for the first byte of a frame."""
    step: Any = protocol.parser
    while step.gi_yieldfrom is not None:
        step = step.gi_yieldfrom
    return step.__name__ == "at_eof" and protocol.state is OPEN


def _whole_message(data: bytes) -> bytes | None:
    """The message, if ``data`` is exactly one masked, uncompressed frame with all of it (RFC 6455, section 5.2)."""
    size = len(data)
    if size < 8 or data[0] not in (0x81, 0x82):
        return None
    if size < 132:
        return apply_mask(data[6:], data[2:6]) if data[1] == 0x80 + size - 6 else None
    if data[1] == 0xFE and int.from_bytes(data[2:4], "big") == size - 8:
        return apply_mask(data[8:], data[4:8])
    return None


class WebSocketConnection:
    """A connection of the ``websockets`` library for the hub.

    Without extensions, all frames of a call are written to the transport at once. With compression, the library encodes
    them one by one.
    """

    def __init__(self, websocket: WebSocket) -> None:
        self.websocket = websocket
        self._transport, self._protocol = websocket.transport, websocket.protocol
        # The headers take a sixth of the memory of an idle connection, and more with a browser's cookies.
        for handshake in (websocket.request, websocket.response):
            if handshake is not None:
                handshake.headers.clear()
        self._raw = not websocket.protocol.extensions
        self._closing: asyncio.TimerHandle | None = None
        # Unix sockets and some systems have no such option.
        with suppress(OSError, AttributeError):
            connected = websocket.transport.get_extra_info("socket")
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _KERNEL_UNSENT)

    @property
    def buffered(self) -> int:
        return self._transport.get_write_buffer_size()

    @property
    def closed(self) -> bool:
        return self._protocol.state is not OPEN

    def write(self, frames: Frames) -> None:
        protocol = self._protocol
        # The transport knows first that the client has gone, and asyncio logs each further write.
        if protocol.state is not OPEN or self._transport.is_closing():
            return
        if self._raw:
            self._transport.write(frames.wire)
        else:
            for payload in frames.messages:
                (protocol.send_binary if frames.binary else protocol.send_text)(payload)
            self.websocket.send_data()

    def close(self, code: int, reason: str) -> None:
        websocket = self.websocket
        if websocket.protocol.state is OPEN:
            websocket.protocol.send_close(code, reason)
            websocket.send_data()
        if self._closing is None:
            # The library aborts a client that does not answer only if its own close() is awaited.
            self._closing = websocket.loop.call_later(_CLOSE_TIMEOUT, websocket.transport.abort)

    def abort(self, code: int, reason: str) -> None:
        websocket = self.websocket
        if websocket.protocol.state is OPEN:
            websocket.protocol.send_close(code, reason)
            websocket.send_data()
        # The close frame is usually lost too. The client sees 1006 then, and resumes all the same.
        websocket.transport.abort()

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        websocket = self.websocket
        # The application's callbacks see the context variables of its handler.
        context = contextvars.copy_context()

        def deliver(message: bytes) -> None:
            context.run(on_message, message)

        try:
            while True:
                if isinstance(websocket, BoundedServerConnection) and not websocket.recv_messages.frames:
                    websocket.on_message = deliver
                deliver(await websocket.recv(decode=False))
        except ConnectionClosed:
            pass
        finally:
            if isinstance(websocket, BoundedServerConnection):
                websocket.on_message = None

    async def finish(self) -> None:
        """Wait until the connection is closed. Call ``close`` before."""
        # Read the remaining messages. Otherwise the library does not get to the client's closing handshake.
        try:
            while True:
                await self.websocket.recv(decode=False)
        except ConnectionClosed:
            pass
        except Exception:
            # The library has dropped the first parts of a message, and cannot read the rest.
            _log.debug("the remaining messages of a connection cannot be read", exc_info=True)
            self._transport.abort()
        await self.websocket.wait_closed()
        if self._closing is not None:
            self._closing.cancel()
