"""Middleware: security headers, validation of request headers and the host name, and a fallback error response."""

from __future__ import annotations

from collections.abc import Callable

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.heads import SEND_A_LENGTH, possible_trailers, refusal_reason

_log = get_logger("zzol_relay.dashboard")

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self';"
    " base-uri 'none'; frame-ancestors 'none'"
)
"""The Content Security Policy. It forbids cross-origin resources, inline scripts and styles, and frames."""

_HEADERS = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=(), payment=()",
}
_TRUSTED_HEADERS = frozenset(
    ("authorization", "cookie", "host", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto")
)
"""Headers that a proxy may set or strip, and that the dashboard or its server relies on for security decisions."""


class SecurityHeaders:
    """Adds the security headers to every response, and disables caching unless the response sets its own policy."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def sending(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(_HEADERS)
                headers.setdefault("Cache-Control", "no-store")
            await send(message)

        await self._app(scope, receive, sending if scope["type"] == "http" else send)


class ErrorFallback:
    """Logs an unexpected error and sends a fallback response."""

    def __init__(self, app: ASGIApp, respond: Callable[[Scope], Response]) -> None:
        self._app = app
        self._respond = respond

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        began = False

        async def sending(message: Message) -> None:
            nonlocal began
            began = True
            await send(message)

        try:
            await self._app(scope, receive, sending)
        except Exception:
            _log.exception("a dashboard page failed", extra={"path": scope.get("path", "")})
            if began:
                raise
            await self._respond(scope)(scope, receive, send)


class HeadCheck:
    """Rejects oversized or ambiguous headers, and trusted headers that may have arrived as HTTP trailers.

    Some ASGI servers pass such headers on to the application unchecked.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        # Copy the list, because the server may append trailers to it at any time.
        fields = list(scope["headers"])
        fault = refusal_reason(scope["path"].encode(errors="replace") + scope["query_string"], fields)
        respond = self._app
        if fault is not None:
            respond = PlainTextResponse(f"the request is refused: {fault}\n", 400)
        elif possible_trailers(fields) & _TRUSTED_HEADERS:
            respond = PlainTextResponse(f"{SEND_A_LENGTH}\n", 411)
        await respond({**scope, "headers": fields}, receive, send)


class HostCheck:
    """Rejects requests whose host name, ignoring the port, isn't in ``hosts``. None allows any host.

    This protects a dashboard without a login from DNS rebinding, where another site points its own host name at the
    dashboard and reads it through the viewer's browser.
    """

    def __init__(self, app: ASGIApp, hosts: frozenset[str] | None) -> None:
        self._app = app
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and self._hosts is not None:
            host = Headers(scope=scope).get("host", "")
            name = host.rpartition("]")[0].removeprefix("[") or host.partition(":")[0]
            if name.lower() not in self._hosts:
                refusal = PlainTextResponse("this host name is not allowed here\n", 421)
                await refusal(scope, receive, send)
                return
        await self._app(scope, receive, send)
