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
from websockets.exceptions import ConnectionClosed
from websockets.frames import DATA_OPCODES, Frame, apply_mask  # type: ignore[attr-defined]
from websockets.http11 import Request, Response
from websockets.protocol import OPEN, Event
from websockets.server import ServerProtocol

from zzol_relay.core.log import get_logger
from zzol_relay.hub.codes import CloseCode
from zzol_relay.hub.connection import Frames, select_subprotocol
from zzol_relay.hub.limits import Limits, TokenBucket

if TYPE_CHECKING:
    from websockets.asyncio.connection import Connection as WebSocket


__all__ = ["BoundedServerConnection", "WebSocketConnection", "server_options"]

_log = get_logger("zzol_relay.hub")

_CLOSE_TIMEOUT = 5.0
_FLOOD_CLOSE_TIMEOUT = 1.0
_KERNEL_UNSENT = 128 * 1024
"""Without this limit the kernel takes megabytes, and the hub does not see that a client lags."""
_MAX_PIECE = 16 * 1024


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

    return {
        "create_connection": functools.partial(BoundedServerConnection, limits=limits, refused=refused),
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
    """

    flood_code: int = CloseCode.FLOOD  # compat

    def __init__(
        self,
        protocol: ServerProtocol,
        server: Server,
        *,
        limits: Limits,
        refused: Callable[[str], None],
        **options: Any,
    ) -> None:
        super().__init__(protocol, server, **options)
        self._frames = TokenBucket(limits.frames_per_second, limits.frames_burst, time.monotonic())
        self._refused = refused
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
        # One read can contain 40,000 frames. Pass it on in pieces, to stop in time.
        for begin in range(0, len(data), _MAX_PIECE):
            if self._flooded:
                return
            super().data_received(data[begin : begin + _MAX_PIECE])
        self._between_frames = not self._flooded and _expects_a_frame(self.protocol)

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
