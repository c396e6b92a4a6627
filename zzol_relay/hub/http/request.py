"""A request to one of the HTTP transports: what of it can be trusted, and how it is answered."""

from __future__ import annotations

import asyncio
import urllib.parse
from collections.abc import Collection, Mapping
from http import HTTPStatus
from typing import Any

from zzol_relay.hub.client import Identify
from zzol_relay.hub.http.paths import SSE, endpoint_of
from zzol_relay.hub.http.response import (
    SOCKET_OFFER,
    AsgiResponse,
    EndlessResponse,
    Headers,
    Message,
    Receive,
    Send,
    SocketOffer,
)
from zzol_relay.hub.wire import asgi
from zzol_relay.hub.wire.asgi_server import ConnectionHandle
from zzol_relay.hub.wire.heads import possible_trailers
from zzol_relay.hub.wire.origins import origin_allowed

TRUSTED_ORIGIN = "zzol_relay.trusted_origin"
"""True in the scope of a request whose origin is allowed by other rules than the hub's, such as Django's."""

_TEXT = "text/plain; charset=utf-8"
_NO_CACHING = b"no-cache, no-store, no-transform"
"""no-transform: a proxy that compresses would hold messages back."""
_COMMON_HEADERS = (
    (b"x-content-type-options", b"nosniff"),
    (b"vary", b"Origin"),
)
_NO_BUFFERING = (b"x-accel-buffering", b"no")
_MODES_OF_SCRIPTS = ("cors", "same-origin")
_WANTED_BY_MARKUP = ("text/html", "text/css", "image/", "audio/", "video/")


class HttpError(Exception):
    """Raise it in an endpoint to refuse the request. ``text`` never quotes the request."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = int(status)
        self.text = text


def cookies_are_trusted(scope: Mapping[str, Any]) -> bool:
    """Whether cookies can be trusted: the browser names the page whose script sent them. Origins are checked later."""
    if _may_come_from_markup(scope):
        return False
    has_origin = asgi.header(scope, "origin") is not None
    return has_origin or asgi.header(scope, "sec-fetch-site") == "same-origin"


def _may_come_from_markup(scope: Mapping[str, Any]) -> bool:
    """Users can put pictures, links and frames into an allowed page. No single header reveals all of them.

    ================================================  ========  ========  ===================
    Chromium sends                                    Dest      Mode      Accept
    ================================================  ========  ========  ===================
    for an ``EventSource``                            empty     cors      text/event-stream
    for a picture                                     image     no-cors   image/…
    for a link with ``download``                      empty     navigate
    for a picture that a service worker passes on     empty     any       image/…
    for ``<link rel=preload as=fetch>``, and fetch()  empty     cors      ``*/*``
    ================================================  ========  ========  ===================
    """
    destination = asgi.header(scope, "sec-fetch-dest")
    mode = asgi.header(scope, "sec-fetch-mode")
    if destination and destination != "empty":
        return True
    if mode is not None and mode not in _MODES_OF_SCRIPTS:
        return True
    is_prefetch = asgi.header(scope, "sec-purpose") is not None
    if is_prefetch:
        return True
    accepted = (asgi.header(scope, "accept") or "").lower()
    if "text/event-stream" in accepted:
        return False
    # No markup can ask for events. So an address that holds commands must do that, if a browser sends it.
    holds_commands = scope["method"] == "GET" and endpoint_of(scope["path"]) == SSE
    if holds_commands and mode is not None:
        return True
    return accepted.startswith(_WANTED_BY_MARKUP)


class HttpRequest:
    """One ASGI request. ``origins`` are the web pages that may connect. ``identify``: see ``Hub.serve``."""

    def __init__(
        self, scope: Message, receive: Receive, send: Send, origins: Collection[str], identify: Identify | None
    ) -> None:
        self.method: str = scope["method"]
        self.identify = identify
        # It refers to the scope. If it stayed there, both would wait for a full garbage collection.
        self.socket_offer: SocketOffer | None = scope.pop(SOCKET_OFFER, None)
        self.response: EndlessResponse | None = None
        self.server: ConnectionHandle | None = None
        """Set for a streaming response that is sent through ASGI."""
        # A copy, because the server empties its own when it hands the socket over.
        self._scope = dict(scope)
        self._receive = receive
        self._send = send
        self._origin = self.header("origin")
        self._is_trusted_elsewhere = bool(scope.get(TRUSTED_ORIGIN))
        host = self.header("host") or ""
        self.is_origin_allowed = self._is_trusted_elsewhere or origin_allowed(self._origin, host, origins)

    def header(self, name: str) -> str | None:
        """A header by its lower-case name. Repeated headers are joined."""
        return asgi.header(self._scope, name)

    @property
    def address_size(self) -> int:
        return len(self._scope["path"]) + len(self._scope.get("query_string", b""))

    @property
    def query(self) -> list[tuple[str, str]]:
        """The names and values in the address, in their order."""
        text = self._scope.get("query_string", b"").decode(errors="replace")
        return urllib.parse.parse_qsl(text, keep_blank_values=True)

    @property
    def has_two_hosts(self) -> bool:
        return sum(name == "host" for name, _ in asgi.headers(self._scope)) > 1

    @property
    def possible_trailers(self) -> set[str]:
        """The names of the headers that may really be trailers. More can appear until the body has been read."""
        return possible_trailers(self._scope.get("headers", ()))

    @property
    def wants_a_page(self) -> bool:
        """Whether a script follows a link, as with ``hx-boost``. It inserts the answer as HTML, whatever its type."""
        if self.header("hx-boosted") is not None:
            return True
        accepted = (self.header("accept") or "").lower()
        if "text/event-stream" in accepted:
            return False
        is_from_htmx = self.header("hx-request") is not None
        is_from_a_script = self.header("sec-fetch-mode") in _MODES_OF_SCRIPTS
        return is_from_htmx or (is_from_a_script and accepted.startswith("text/html"))

    @property
    def has_untrusted_credentials(self) -> bool:
        """Whether it may be a CSRF: it has credentials that browsers add by themselves, and an unknown origin."""
        if cookies_are_trusted(self._scope):
            return False
        return any(_is_automatic_login(name, value) for name, value in asgi.headers(self._scope))

    def trusted_headers(self) -> list[tuple[str, str]]:
        """The headers that may say who the client is."""
        headers = list(asgi.headers(self._scope))
        if self._is_trusted_elsewhere:
            # The hub's own rules would refuse this origin.
            headers = [(name, value) for name, value in headers if name != "origin"]
        if cookies_are_trusted(self._scope):
            return headers
        if self.header("sec-fetch-site") is not None:
            # It is from a browser, and not from our script. A proxy may have turned its cookie into any other header.
            return []
        return [(name, value) for name, value in headers if not _is_automatic_login(name, value)]

    async def body(self, max_size: int, timeout: float) -> bytes:
        """Read the body, or raise ``HttpError``. Too large a ``Content-Length`` is refused before reading."""
        too_large = f"the body is over the limit max_message, {max_size} bytes"
        if _is_above(self.header("content-length") or "", max_size):
            raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, too_large)
        body = bytearray()
        try:
            async with asyncio.timeout(timeout):
                while True:
                    message = await self._receive()
                    if message["type"] != "http.request":
                        raise HttpError(HTTPStatus.BAD_REQUEST, "the body is incomplete")
                    body += message.get("body", b"")
                    if len(body) > max_size:
                        raise HttpError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, too_large)
                    if not message.get("more_body"):
                        return bytes(body)
        except TimeoutError:
            raise HttpError(HTTPStatus.REQUEST_TIMEOUT, "the body did not come within handshake_timeout") from None

    async def answer(
        self,
        status: int,
        body: bytes = b"",
        content_type: str = _TEXT,
        headers: Headers = (),
        caching: bytes = _NO_CACHING,
    ) -> None:
        """Send a whole response."""
        all_headers = [*self._common_headers(caching), *headers]
        if status != HTTPStatus.NO_CONTENT:
            all_headers.append((b"content-type", content_type.encode()))
            all_headers.append((b"content-length", b"%d" % len(body)))
        if status == HTTPStatus.SERVICE_UNAVAILABLE:
            all_headers.append((b"retry-after", b"1"))
        await self._send({"type": "http.response.start", "status": int(status), "headers": all_headers})
        await self._send({"type": "http.response.body", "body": body})

    def begin(self, content_type: str) -> EndlessResponse:
        """Begin a streaming response. The application finishes it when the endpoint returns."""
        headers = [*self._common_headers(), (b"content-type", content_type.encode()), _NO_BUFFERING]
        if self.socket_offer is None:
            self.server = ConnectionHandle(self._scope)
            self.response = AsgiResponse(self._receive, self._send, headers, self.server)
        else:
            self.response = self.socket_offer.take(headers)
        return self.response

    def forget_head(self) -> None:
        """Free the address and the headers. With a browser's cookies, they take more memory than an idle client."""
        self._scope = {}

    def _common_headers(self, caching: bytes = _NO_CACHING) -> Headers:
        headers = ((b"cache-control", caching), *_COMMON_HEADERS)
        if self._origin is None or not self.is_origin_allowed:
            return headers
        return (
            *headers,
            (b"access-control-allow-origin", self._origin.encode("latin-1")),
            (b"access-control-allow-credentials", b"true"),
        )


def _is_automatic_login(name: str, value: str) -> bool:
    """Whether browsers add this credential by themselves, as with cookies and HTTP auth, but not bearer tokens."""
    if name == "authorization":
        return value.lower().startswith(("basic", "digest", "negotiate", "ntlm"))
    return name == "cookie"


def _is_above(content_length: str, limit: int) -> bool:
    try:
        return int(content_length) > limit
    except ValueError:
        return False
