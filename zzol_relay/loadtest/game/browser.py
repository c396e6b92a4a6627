"""The HTTP requests of one player."""

from __future__ import annotations

import ipaddress
import math
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from http.cookies import BaseCookie
from typing import Any
from urllib.parse import urljoin, urlsplit

import aiohttp
import orjson
from yarl import URL

from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.shared import ServerError

_KEEP_ALIVE_SECONDS = 1.0
"""Kept short because servers may close an idle connection after only two seconds, failing a request sent just then."""
_REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_MAX_ERROR_CHARS = 120
"""How much of an error response's body is shown."""


class _CookieJar(aiohttp.CookieJar):
    """A browser-like cookie jar: it returns values unchanged, and sends ``Secure`` cookies to localhost without TLS."""

    def filter_cookies(self, request_url: URL) -> BaseCookie[str]:  # type: ignore[override]
        is_trusted = _is_this_machine(request_url.host or "")
        # Send each cookie as it was received. aiohttp adds quotes to values such as a/b, and quote_cookie=False would
        # strip the server's own quotes.
        received = {(cookie.key, cookie.value): cookie for cookie in self}
        selected = super().filter_cookies(request_url.with_scheme("https") if is_trusted else request_url)
        return BaseCookie({name: received.get((name, cookie.value), cookie) for name, cookie in selected.items()})


def _is_this_machine(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")


class Browser:
    """An HTTP client with its own cookies and connections. It ignores redirects and proxy variables."""

    def __init__(self, socket_url: str, timeout: float) -> None:
        parts = urlsplit(socket_url)
        self._site = f"{parts.scheme.replace('ws', 'http')}://{parts.netloc}"
        self._socket_path = parts.path
        self._timeout = timeout
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(keepalive_timeout=_KEEP_ALIVE_SECONDS),
            # Without unsafe=True, aiohttp ignores cookies from IP addresses such as 127.0.0.1.
            cookie_jar=_CookieJar(unsafe=True),
            timeout=aiohttp.ClientTimeout(timeout, ceil_threshold=math.inf),
        )

    def cookies(self) -> dict[str, str]:
        return {cookie.key: cookie.value for cookie in self._session.cookie_jar}

    def cookie_header(self) -> dict[str, str]:
        """The ``Cookie`` header for the WebSocket handshake."""
        cookies = self._session.cookie_jar.filter_cookies(URL(self._site + self._socket_path))
        text = "; ".join(f"{name}={cookie.coded_value}" for name, cookie in cookies.items())
        return {"Cookie": text} if text else {}

    async def request(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str],
        json: Any,
        form: Mapping[str, str] | None,
        on_redirect: Callable[[], None] | None = None,
    ) -> Any:
        """Send a request, and return the response body as parsed JSON or text.

        Raises ``RefusedError`` or ``ConnectionError``. Their messages omit the path, which may contain a secret.
        """
        # A script's background task can outlive its room.
        if self._session.closed:
            raise ConnectionError("the player has left the game")
        url = urljoin(self._site, path)
        try:
            async with self._session.request(
                method, url, headers=headers, json=json, data=form, allow_redirects=False
            ) as response:
                body = await response.read()
        except aiohttp.InvalidURL:
            raise ValueError(f"{path!r} is neither a path nor an HTTP address") from None
        except aiohttp.ClientSSLError as error:
            advice = "Without TLS, --target begins with ws://. With it, the certificate must be trusted."
            raise ConnectionError(f"TLS with {error.host}:{error.port} has failed. {advice}") from None
        except aiohttp.ClientConnectorError as error:
            raise ConnectionRefusedError(f"cannot connect to {error.host}:{error.port}") from None
        except TimeoutError:
            raise ConnectionError(f"no answer within {self._timeout:g} s") from None
        except aiohttp.ClientError as error:
            raise ConnectionError(f"the request failed: {type(error).__name__}") from None
        if on_redirect and response.status in _REDIRECT_STATUSES:
            on_redirect()
        # Other redirects can mean success, like a 303 after a login. 307 and 308 mean the request wasn't processed.
        must_repeat = response.status in (HTTPStatus.TEMPORARY_REDIRECT, HTTPStatus.PERMANENT_REDIRECT)
        if must_repeat:
            raise RefusedError(f"HTTP {response.status}: check the path, and the slash at its end", response.status)
        if response.status >= HTTPStatus.BAD_REQUEST:
            kind = ServerError if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR else RefusedError
            raise kind(f"HTTP {response.status} {body.decode(errors='replace')[:_MAX_ERROR_CHARS]}", response.status)
        try:
            return orjson.loads(body)
        except ValueError:
            return body.decode(errors="replace")

    async def close(self) -> None:
        await self._session.close()


class HandshakeHeaders(Mapping[str, str]):
    """Headers that are computed at each handshake, so that a reconnect sends the newest cookies, like a browser."""

    def __init__(self, browser: Browser, others: Mapping[str, str]) -> None:
        self._browser = browser
        self._others = dict(others)

    def __getitem__(self, name: str) -> str:
        return self._now()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._now())

    def __len__(self) -> int:
        return len(self._now())

    def __bool__(self) -> bool:
        """Return True even when empty, because the SDK would replace a falsy mapping with its own."""
        return True

    def _now(self) -> dict[str, str]:
        return self._browser.cookie_header() | self._others
