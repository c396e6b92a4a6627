"""Guards that keep a single client from exhausting a ``websockets`` server's memory or CPU time.

This module uses these private library APIs:

- ``ServerConnection``: ``protocol``, ``transport``, ``loop``, ``logger``, ``data_received``, ``process_event``,
  ``send_data`` and ``connection_lost``.
- ``ServerProtocol``: ``parser``, ``parser_exc``, ``handshake_exc``, ``close_sent``, ``close_rcvd_then_sent`` and
  ``select_subprotocol``.

``test_websockets_library.py`` and ``test_library_limits.py`` cover them, and ``libraries`` handles untested versions.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from websockets.asyncio.server import Server, ServerConnection
from websockets.exceptions import SecurityError
from websockets.frames import Frame, Opcode
from websockets.protocol import OPEN, Event
from websockets.server import ServerProtocol

from zzol_relay.hub.limits import Limits, frame_bucket
from zzol_relay.hub.wire.codes import CloseCode
from zzol_relay.hub.wire.request_limits import HEAD_TOO_LARGE, MAX_HEAD, RefusalLog

HOOKS = ("connection_lost", "data_received", "process_event", "send_data")
"""Library methods that must exist for the guards to work."""

_FLOOD_CLOSE_TIMEOUT_SECONDS = 1.0
_MAX_CHUNK_BYTES = 16 * 1024
_OVER_A_LIMIT = "it has too many headers (WEBSOCKETS_MAX_NUM_HEADERS), or too long a line (WEBSOCKETS_MAX_LINE_LENGTH)"


class BoundedServerConnection(ServerConnection):
    """A server connection that closes with code 3013 if the client sends too many frames.

    The library answers pings and reassembles fragments before the hub sees a message. Without a frame limit, one client
    could block the event loop with pings, and fill memory with pongs that it never reads.

    This class also limits the total handshake size, and logs when the library enforces one of its own limits.
    """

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
        self._frames = frame_bucket(limits, time.monotonic())
        self._refused = refused
        self._log = log
        self._head_bytes_left = MAX_HEAD
        self._flooded = False

    def data_received(self, data: bytes) -> None:
        if self.request is None:
            data = self._read_head(data)
        self._parse(data)

    def _parse(self, data: bytes) -> None:
        # One read can contain 40,000 frames. Parse it in chunks so that we can stop early during a flood.
        for begin in range(0, len(data), _MAX_CHUNK_BYTES):
            if self._flooded:
                return
            super().data_received(data[begin : begin + _MAX_CHUNK_BYTES])

    def _read_head(self, data: bytes) -> bytes:
        """Parse ``data`` up to the handshake size limit. Return the unparsed rest, or b"" if the handshake failed."""
        allowed = data[: self._head_bytes_left]
        if not allowed:
            return b""
        self._head_bytes_left -= len(allowed)
        self._parse(allowed)
        if self.request is not None:
            return data[len(allowed) :]
        error = self.protocol.handshake_exc
        if error is not None:
            # The library has already refused the handshake.
            self._head_bytes_left = 0
            is_over_a_limit = isinstance(error, SecurityError) or isinstance(error.__cause__, SecurityError)
            reason = _OVER_A_LIMIT if is_over_a_limit else "it is not valid HTTP"
            self._log.refused("a handshake", reason)
        elif not self._head_bytes_left:
            self._log.refused("a handshake", HEAD_TOO_LARGE)
            text = f"The handshake is refused: {HEAD_TOO_LARGE}.\n"
            self.protocol.send_response(self.respond(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text))
            self.send_data()
        return b""

    def process_event(self, event: Event) -> None:
        """Apply the rate limit. The library calls this for the handshake request and for every frame."""
        is_message = isinstance(event, Frame) and event.fin and event.opcode in (Opcode.TEXT, Opcode.BINARY)
        if self._admits_frame(is_message=is_message):
            self._process_admitted(event)

    def _process_admitted(self, event: Event) -> None:
        super().process_event(event)

    def _admits_frame(self, *, is_message: bool) -> bool:
        """Count a frame against the rate limit. If it exceeds the limit, close the connection and return False."""
        if self._flooded:
            return False
        # Only complete messages may spend the rate limit tokens saved up during a network stall. That is safe because
        # the session applies its own limit to messages.
        take = self._frames.take_delayed if is_message else self._frames.take
        if take(time.monotonic()):
            return True
        self._close_for_flood()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.request is None:
            # Before version 17, the library logs a traceback for each bad request, which can quote a header.
            self.protocol.handshake_exc = None
        closed = self.protocol.close_sent
        is_our_decision = not self.protocol.close_rcvd_then_sent
        if closed is not None and closed.code == CloseCode.TOO_BIG and is_our_decision:
            self._log.refused("a message", "it is over the limit max_message, or has too many parts")
        self._break_reference_cycles(exc)

    def _break_reference_cycles(self, exc: Exception | None) -> None:
        """Break reference cycles so that the connection can be freed immediately.

        Otherwise it stays in memory until a full garbage collection, which pauses the server for 0.1 ms per
        disconnected client.
        """
        vars(self.protocol).pop("select_subprotocol", None)
        self.protocol.parser.close()
        # In older library versions, the logger adapter holds a strong reference to the connection.
        vars(self.logger)["extra"] = {"websocket": weakref.proxy(self)}
        for error in (self.protocol.parser_exc, exc):
            if isinstance(error, EOFError | OSError):
                error.__traceback__ = None

    def _close_for_flood(self) -> None:
        self._flooded = True
        self._refused("frames")
        if self.protocol.state is OPEN:
            self.protocol.send_close(CloseCode.FLOOD, "far too many frames")
            self.send_data()
        self.loop.call_later(_FLOOD_CLOSE_TIMEOUT_SECONDS, self.transport.abort)
