"""Guards: what keeps an HTTP connection from using up the server's memory, sockets or time.

Private names of uvicorn that this file relies on:

- ``HttpToolsProtocol``: ``config``, ``loop``, ``transport``, ``parser``, ``flow``, ``pipeline``, ``cycle``, ``url``,
  ``headers``, ``shutdown``, ``send_400_response``, ``handle_websocket_upgrade``, ``timeout_keep_alive_task``,
  ``timeout_keep_alive_handler``, ``_unset_keepalive_if_required``, and the callbacks ``on_*``.
- Its ``cycle``: ``scope``, ``more_body``, ``response_started`` and ``response_complete``.
- ``FlowControl.resume_reading``.

``tests/server/test_http.py`` and ``test_library_limits.py`` cover them. ``check_uvicorn`` checks a newer version.

uvicorn's ``cycle`` is one request with its response.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sized
from typing import Any

import httptools
import uvicorn
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from zzol_relay.hub.wire.heads import MAX_HEADERS, TOO_MANY_HEADERS, fault_of
from zzol_relay.hub.wire.libraries import Library
from zzol_relay.hub.wire.request_limits import HEAD_TOO_LARGE, MAX_HEAD, RefusalLog
from zzol_relay.server.handshakes import Handshakes
from zzol_relay.server.http_parser import FastHttp, next_cut
from zzol_relay.server.websocket_server import SOCKET_PATH

UVICORN = Library(
    name="uvicorn",
    version=lambda: uvicorn.__version__,
    newest=(0, 58),
    without_shortcuts="the HTTP transports take more CPU time, admit a crowd at once, and find dead clients later",
)
_HOOKS = (
    "_should_upgrade",
    "_unset_keepalive_if_required",
    "cycle",
    "flow",
    "handle_websocket_upgrade",
    "headers",
    "on_body",
    "on_header",
    "on_headers_complete",
    "on_message_begin",
    "on_message_complete",
    "on_response_complete",
    "parser",
    "pipeline",
    "scope",
    "send_400_response",
    "shutdown",
    "timeout_keep_alive_handler",
    "timeout_keep_alive_task",
)

_HANDSHAKE = f"GET {SOCKET_PATH}".encode()


def check_uvicorn() -> None:
    """Raises ``ConfigurationError`` if a guard would be lost with the installed version."""
    UVICORN.require(HttpToolsProtocol, _HOOKS)
    UVICORN.require(FlowControl, ("resume_reading",))
    UVICORN.require(uvicorn.Server, ("capture_signals",))
    # The extra "dashboard" allows an older version than "serve" does.
    UVICORN.warn_if_older(0, 53, "the connection of a client that never reads may stay open")
    UVICORN.warn_if_unknown()


class GuardedHttp(FastHttp):
    """One HTTP connection, until it is closed or becomes a WebSocket.

    - It is closed if it takes longer than ``timeout`` to send a request, or if its headers do not end.
    - Its requests are neither read nor parsed faster than they are answered. Parsed, 40 bytes take 5 kB.
    - A WebSocket handshake is queued in ``handshakes``. It is refused if an earlier request has no answer yet.
    - It leaves neither a timer nor garbage behind, and does not hold up a shutdown.
    """

    def __init__(self, *, timeout: float, handshakes: Handshakes, log: RefusalLog, **options: Any) -> None:
        super().__init__(**options)
        self._timeout = timeout
        self._handshakes = handshakes
        self._log = log
        self._has_sent_nothing = True
        self._is_admitted = False
        """Whether ``handshakes`` is calling, so that the handshake need not wait again."""
        self._deadline: asyncio.TimerHandle | None = None
        self._head_bytes = 0
        """Bytes that have come since the end of a head, the last piece of a body, or the end of a request."""
        self._refusal = ""
        """The response to an invalid request. It is sent after the responses to the earlier requests."""
        self._fault: str | None = None
        """Why we have stopped the parser at the end of a head."""
        self._unparsed = bytearray()
        """The rest of a read, while a request waits in ``pipeline``."""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.flow = _Flow(transport, self.pipeline)
        self._start_deadline()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_deadline()
        self._unset_keepalive_if_required()
        super().connection_lost(exc)

    def shutdown(self) -> None:
        super().shutdown()
        # An open dashboard has a response that never ends.
        cycle = self.cycle
        may_never_end = cycle is not None and cycle.response_started and cycle.scope["method"] == "GET"
        if may_never_end:
            self.transport.close()

    def data_received(self, data: bytes) -> None:
        begins_with_handshake = self._has_sent_nothing and data.startswith(_HANDSHAKE)
        self._has_sent_nothing = False
        if begins_with_handshake:
            # Parsing waits too: thousands of handshakes can arrive in one loop iteration.
            self._cancel_deadline()
            self._handshakes.add(self.transport, functools.partial(self._receive_admitted, data))
        else:
            self._receive(data)

    def _receive_admitted(self, data: bytes) -> None:
        self._is_admitted = True
        self._receive(data)
        self._is_admitted = False

    def _receive(self, data: bytes) -> None:
        if self._refusal:
            return
        self._unset_keepalive_if_required()
        self._unparsed += data
        while self._unparsed and not self.pipeline:
            cut = next_cut(self._unparsed)
            piece = bytes(self._unparsed[:cut])
            del self._unparsed[:cut]
            self._receive_piece(piece)
        if self.pipeline:
            # ``flow`` has paused reading too, but does not notice when ``handshakes`` resumes it.
            self.transport.pause_reading()
        if self._request_is_incomplete and not self.pipeline:
            self._start_deadline()
        else:
            self._cancel_deadline()

    def _receive_piece(self, piece: bytes) -> None:
        self._head_bytes += len(piece)
        try:
            self._feed(piece)
        except httptools.HttpParserError:
            self._refuse_because(self._fault or "it is not valid HTTP; if it is HTTPS, end TLS in your proxy")
            return
        if not self._request_is_incomplete:
            return
        if self._head_bytes > MAX_HEAD:
            self._refuse_because(HEAD_TOO_LARGE)
        elif len(self.headers or ()) > MAX_HEADERS:
            self._refuse_because(TOO_MANY_HEADERS)

    def _on_handshake(self) -> None:
        # A client must wait for the answer before it sends frames.
        self._unparsed.clear()
        is_pipelined = self.cycle is not None and not self.cycle.response_complete
        if is_pipelined:
            # Both would use the socket, and only one of them would learn that the client has gone.
            self._refuse_because("it is a WebSocket handshake behind a request that has no answer yet")
        elif self._is_admitted:
            self.handle_websocket_upgrade()
        else:
            self._handshakes.add(self.transport, self.handle_websocket_upgrade)

    def handle_websocket_upgrade(self) -> None:
        super().handle_websocket_upgrade()
        # The parser refers back to this object, so both would stay until a full garbage collection.
        self.parser = None  # type: ignore[assignment]

    def _refuse_because(self, reason: str) -> None:
        """Respond with 400 after the earlier pipelined requests, so that it is not taken for their response."""
        self._log.refused("a request", reason)
        self._unparsed.clear()
        text = f"The request is refused: {reason}."
        # uvicorn's ``cycle`` is the newest request whose head was valid. Those in ``pipeline`` have not begun.
        newest = self.cycle
        fault_is_in_body = newest is not None and newest.more_body
        if fault_is_in_body and self.pipeline:
            # The invalid request is pipelined after others. It must never begin.
            self.pipeline.popleft()
            self._refusal = text
        elif fault_is_in_body or newest is None or newest.response_complete:
            self.send_400_response(text)
        else:
            self._refusal = text

    def on_response_complete(self) -> None:
        was_last = not self.pipeline
        super().on_response_complete()
        if self.transport.is_closing():
            return
        if self._refusal and was_last:
            self.send_400_response(self._refusal)
        elif not was_last:
            self._receive(b"")

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        self._fault = fault_of(self.url, self.headers)
        if self._fault is not None:
            raise httptools.HttpParserError(self._fault)
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return
        self._head_bytes = 0
        self._cancel_deadline()
        if self.cycle.response_complete:
            # The request was refused before its body arrived, and the body has cancelled the keep-alive timer.
            self._unset_keepalive_if_required()
            idle_time = self.config.timeout_keep_alive
            self.timeout_keep_alive_task = self.loop.call_later(idle_time, self.timeout_keep_alive_handler)
        super().on_message_complete()

    def _start_deadline(self) -> None:
        """Start the request timeout unless it is running, so that a client gains no time by sending byte after byte."""
        if self._deadline is None:
            self._deadline = self.loop.call_later(self._timeout, self._on_request_timeout)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _on_request_timeout(self) -> None:
        # Browsers and load balancers open connections that they never use.
        if not self._has_sent_nothing:
            self._log.refused("a request", "it was not complete within the limit http_timeout")
        self.transport.abort()


class _Flow(FlowControl):
    """Resumes reading only when no request is pipelined. uvicorn would resume after each response, without limit."""

    def __init__(self, transport: asyncio.Transport, waiting: Sized) -> None:
        super().__init__(transport)
        self._waiting = waiting

    def resume_reading(self) -> None:
        if not self._waiting:
            super().resume_reading()
