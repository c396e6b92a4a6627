"""Gives the requests of the HTTP transports to the hub, with what only our own listener can offer: its socket.

Private names of uvicorn that this file relies on: those of ``http_guards``, ``HttpToolsProtocol.connections``,
``server_state``, ``url`` and ``headers``, and ``disconnected`` of its ``cycle``. ``tests/hub/http`` covers them.

The HTTP transports (SSE and HTTP streaming) replace a WebSocket with an *endless* (streaming) response. An *offer* lets
the hub take the socket over from uvicorn, and write to it directly.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from zzol_relay.hub import Hub, Limits
from zzol_relay.hub.http.paths import PATHS
from zzol_relay.hub.http.request import TRUSTED_ORIGIN
from zzol_relay.hub.http.response import SOCKET_OFFER, EndlessResponse, Headers
from zzol_relay.hub.wire.asgi import header
from zzol_relay.server.http_guards import GuardedHttp
from zzol_relay.server.socket_response import SocketResponse
from zzol_relay.server.websocket_server import LOCAL_ORIGIN

_PATHS = frozenset(PATHS) | {path + "/" for path in PATHS}


def with_http_transports(app: ASGIApp, hub: Hub, *, local_pages: bool) -> ASGIApp:
    """``app`` gets all other requests. ``local_pages`` allows all origins on this machine."""

    async def dispatch(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] not in _PATHS:
            await app(scope, receive, send)
            return
        if local_pages and LOCAL_ORIGIN.fullmatch(header(scope, "origin") or ""):
            scope[TRUSTED_ORIGIN] = True
        await hub.http(scope, receive, send)

    return dispatch


class OfferingHttp(GuardedHttp):
    """Puts a ``SocketOffer`` into the scope of each request for an HTTP transport."""

    def __init__(self, *, limits: Limits, **options: Any) -> None:
        super().__init__(**options)
        self._write_timeout = limits.ping_interval + limits.ping_timeout

    def on_headers_complete(self) -> None:
        super().on_headers_complete()
        # The request's task has not begun yet. An upgrade has no path here.
        if self.scope.get("path") in _PATHS:
            self.cycle.scope[SOCKET_OFFER] = _Offer(self, self.cycle)  # type: ignore[literal-required]

    async def wait_for_turn(self) -> bool:
        return await self._handshakes.wait_for_turn(self.transport)

    def hand_over(self, cycle: RequestResponseCycle, headers: Headers) -> EndlessResponse:
        """Detach the socket from uvicorn, which then treats the client as disconnected."""
        cycle.disconnected = True
        self.connections.discard(self)
        self._cancel_deadline()
        # Requests pipelined after a streaming one can never be answered.
        self.pipeline.clear()
        self._unparsed.clear()
        # The request's task keeps this object and the scope for as long as the client stays.
        self.parser = None  # type: ignore[assignment]
        self.url = b""
        cycle.scope["headers"] = []
        cycle.scope["query_string"] = b""
        self.headers = []
        chunked = cycle.scope["http_version"] != "1.0"
        # The default headers include Date.
        headers = [*self.server_state.default_headers, *headers]
        return SocketResponse(self.transport, headers, chunked=chunked, write_timeout=self._write_timeout)


@dataclasses.dataclass(slots=True)
class _Offer:
    connection: OfferingHttp
    cycle: RequestResponseCycle

    async def wait_for_turn(self) -> bool:
        return await self.connection.wait_for_turn()

    def take(self, headers: Headers) -> EndlessResponse:
        return self.connection.hand_over(self.cycle, headers)
