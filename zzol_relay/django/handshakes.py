"""A WebSocket of an ASGI server, checked with Django's settings."""

from __future__ import annotations

import io
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.exceptions import DisallowedHost
from django.core.handlers.asgi import ASGIRequest

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.hub.asgi import header
from zzol_relay.hub.client import Client
from zzol_relay.hub.codes import CloseCode
from zzol_relay.hub.origins import checked_origins

__all__ = ["Message", "Receive", "Send", "Socket", "read_handshake", "trusted_origins"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_OWN_CODES = 3000
_STAY_AWAY = (range(3500, 4000), range(4500, 5000))


def trusted_origins() -> set[str]:
    """Those of ``CSRF_TRUSTED_ORIGINS`` that name a site."""
    found: set[str] = set()
    for origin in settings.CSRF_TRUSTED_ORIGINS:
        with suppress(ConfigurationError):
            found |= checked_origins([origin])
    return found


def read_handshake(scope: Message) -> tuple[Message, str | None] | None:
    """The scope for the hub, and the key of the session. None if ``ALLOWED_HOSTS`` refuses the host.

    If the page is one of this site, the scope has no origin any more. The hub checks all other origins.
    """
    scheme = "https" if scope.get("scheme") == "wss" else "http"
    request = ASGIRequest({**scope, "method": "GET", "scheme": scheme, "query_string": b""}, io.BytesIO())
    try:
        host = request.get_host().lower()
    except DisallowedHost:
        return None
    # Behind a proxy, Django may not know that the site has TLS.
    if (header(scope, "origin") or "").lower() in (f"https://{host}", f"{request.scheme}://{host}"):
        scope = {**scope, "headers": [pair for pair in scope["headers"] if pair[0] != b"origin"]}
    return scope, request.COOKIES.get(settings.SESSION_COOKIE_NAME)


class Socket:
    """For ``Hub.asgi``. It makes up for servers from before version 2.3 of the ASGI specification, such as Daphne."""

    def __init__(self, scope: Message, receive: Receive, send: Send) -> None:
        self.scope = scope
        self._receive = receive
        self.client: Client | None = None
        self._send = send
        self._is_old = scope.get("asgi", {}).get("spec_version", "2.0") in ("2.0", "2.1", "2.2")
        self._is_open = False

    async def receive(self) -> Message:
        return await self._receive()

    async def send(self, message: Message) -> None:
        if message["type"] == "websocket.accept":
            self._is_open = True
        elif message["type"] == "websocket.close" and self._is_open and self._is_old:
            self._is_open = False
            # Daphne refuses the standard's own codes.
            code = message["code"] if message["code"] >= _OWN_CODES else CloseCode.BAD_REQUEST.value
            if self.client is not None and any(code in codes for codes in _STAY_AWAY):
                # These servers drop the reason, and without one centrifuge-js always comes back.
                codec = self.client.codec
                push = codec.encode({"push": {"disconnect": {"code": code, "reason": message["reason"]}}})
                content = {"bytes": push} if codec.binary else {"text": push.decode()}
                await self._send({"type": "websocket.send", **content})
            message = {**message, "code": code}
        await self._send(message)

    async def finish(self) -> None:
        """Daphne leaves a connection open when the application returns."""
        if self._is_open and self._is_old:
            code = self.client and self.client.closed_with
            # Each server raises another error if the client has gone.
            with suppress(Exception):
                await self.send({"type": "websocket.close", "code": int(code or CloseCode.SERVER_ERROR), "reason": ""})
