"""Limits that keep an HTTP connection from exhausting the server's memory, sockets or time.

This module relies on the following uvicorn internals:

- ``HttpToolsProtocol``: ``config``, ``loop``, ``transport``, ``parser``, ``flow``, ``pipeline``, ``cycle``, ``url``,
  ``headers``, ``shutdown``, ``send_400_response``, ``handle_websocket_upgrade``, ``timeout_keep_alive_task``,
  ``timeout_keep_alive_handler``, ``_unset_keepalive_if_required``, and the ``on_*`` callbacks.
- Its ``cycle`` (one request and its response): ``scope``, ``more_body``, ``response_started`` and
  ``response_complete``.
- ``FlowControl.resume_reading``.

``tests/server/test_http.py`` and ``test_library_limits.py`` cover these internals, and ``check_uvicorn`` checks the
installed version at startup.

A request's *head* is its request line and headers.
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

from zzol_relay.hub.wire.heads import MAX_HEADERS, TOO_MANY_HEADERS, refusal_reason
from zzol_relay.hub.wire.libraries import Library
from zzol_relay.hub.wire.request_limits import HEAD_TOO_LARGE, MAX_HEAD, RefusalLog
from zzol_relay.server.handshakes import Handshakes
from zzol_relay.server.http_parser import FastHttp, next_head_boundary
from zzol_relay.server.websocket_server import SOCKET_PATH

UVICORN = Library(
    name="uvicorn",
    version=lambda: uvicorn.__version__,
    newest=(1, 0),
    without_shortcuts="the HTTP transports use more CPU, do not pace new connections, and detect dead clients later",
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
    """Raise ``ConfigurationError`` if the installed uvicorn lacks a hook that the guards depend on."""
    UVICORN.require(HttpToolsProtocol, _HOOKS)
    UVICORN.require(FlowControl, ("resume_reading",))
    UVICORN.require(uvicorn.Server, ("capture_signals",))
    # An older uvicorn may be installed, because the "dashboard" extra has a lower minimum version than "serve".
    UVICORN.warn_if_older(0, 53, "the connection of a client that never reads may stay open")
    UVICORN.warn_if_unknown()


class GuardedHttp(FastHttp):
    """Handles one HTTP connection until it is closed or upgraded to a WebSocket.

    - The connection is closed if a request takes longer than ``timeout`` to arrive, or its headers exceed the limits.
    - Requests are read and parsed no faster than they are answered, because a 40-byte request takes 5 kB once parsed.
    - WebSocket handshakes are queued in ``handshakes``, and rejected if an earlier request is still unanswered.
    - The connection leaves no timers or reference cycles behind, and doesn't delay shutdown.
    """

    def __init__(self, *, timeout: float, handshakes: Handshakes, log: RefusalLog, **options: Any) -> None:
        super().__init__(**options)
        self._timeout = timeout
        self._handshakes = handshakes
        self._log = log
        self._has_sent_nothing = True
        self._is_admitted = False
        """True while parsing a handshake that ``handshakes`` has already admitted, so that it isn't queued twice."""
        self._deadline: asyncio.TimerHandle | None = None
        self._head_bytes = 0
        """Bytes received since the parser last completed a head, a piece of a body, or a request."""
        self._refusal = ""
        """The error response for an invalid request, held back until all earlier requests have been answered."""
        self._fault: str | None = None
        """The reason why ``on_headers_complete`` rejected the request, if it did."""
        self._unparsed = bytearray()
        """Received bytes that are held back from the parser while a request is waiting in ``pipeline``."""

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
        # Don't wait for GET responses in progress: an open dashboard page has a streaming response that never ends.
        cycle = self.cycle
        may_never_end = cycle is not None and cycle.response_started and cycle.scope["method"] == "GET"
        if may_never_end:
            self.transport.close()

    # uvicorn's method also accepts a memoryview, but the event loop always passes bytes.
    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        begins_with_handshake = self._has_sent_nothing and data.startswith(_HANDSHAKE)
        self._has_sent_nothing = False
        if begins_with_handshake:
            # Defer even the parsing, because thousands of handshakes can arrive in one loop iteration.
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
            cut = next_head_boundary(self._unparsed)
            piece = bytes(self._unparsed[:cut])
            del self._unparsed[:cut]
            self._receive_piece(piece)
        if self.pipeline:
            # Pause the transport directly: ``handshakes`` may have resumed it while ``flow`` still considers it paused.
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
        # Drop any remaining data, since a client must wait for the handshake response before sending frames.
        self._unparsed.clear()
        is_pipelined = self.cycle is not None and not self.cycle.response_complete
        if is_pipelined:
            # The earlier response and the WebSocket would share the socket, and only one would notice a disconnect.
            self._refuse_because("it is a WebSocket handshake behind a request that has no answer yet")
        elif self._is_admitted:
            self.handle_websocket_upgrade()
        else:
            self._handshakes.add(self.transport, self.handle_websocket_upgrade)

    def handle_websocket_upgrade(self) -> None:
        super().handle_websocket_upgrade()
        # Break the reference cycle with the parser, which would keep both alive until a full garbage collection.
        self.parser = None  # type: ignore[assignment]

    def _refuse_because(self, reason: str) -> None:
        """Send a 400 response, but only after answering earlier pipelined requests, so that responses stay in order."""
        self._log.refused("a request", reason)
        self._unparsed.clear()
        text = f"The request is refused: {reason}."
        # ``cycle`` is the newest request with a valid head. Requests in ``pipeline`` haven't started yet.
        newest = self.cycle
        fault_is_in_body = newest is not None and newest.more_body
        if fault_is_in_body and self.pipeline:
            # The invalid request is queued behind others. Remove it so that it never starts.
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
        self._fault = refusal_reason(self.url, self.headers)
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
            # The request was rejected before its body arrived. Restart the keep-alive timer that the body canceled.
            self._unset_keepalive_if_required()
            idle_time = self.config.timeout_keep_alive
            self.timeout_keep_alive_task = self.loop.call_later(idle_time, self.timeout_keep_alive_handler)
        super().on_message_complete()

    def _start_deadline(self) -> None:
        """Start the request timeout. Never reset a running one, or a client could extend it by trickling bytes."""
        if self._deadline is None:
            self._deadline = self.loop.call_later(self._timeout, self._on_request_timeout)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _on_request_timeout(self) -> None:
        # Don't log unused connections, which browsers and load balancers open routinely.
        if not self._has_sent_nothing:
            self._log.refused("a request", "it was not complete within the limit http_timeout")
        self.transport.abort()


class _Flow(FlowControl):
    """Resumes reading only once no pipelined requests are waiting.

    By default, uvicorn resumes after every response, which lets the pipeline grow without limit.
    """

    def __init__(self, transport: asyncio.Transport, waiting: Sized) -> None:
        super().__init__(transport)
        self._waiting = waiting

    def resume_reading(self) -> None:
        if not self._waiting:
            super().resume_reading()
