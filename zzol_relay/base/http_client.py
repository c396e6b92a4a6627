"""The internal HTTP client for all of the relay's outgoing requests.

An ``Endpoint`` only ever contacts its configured URL: it doesn't follow redirects or use proxies from the environment.
It doesn't store cookies either, so no state leaks from one request to the next.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import inspect
import os
import re
from collections.abc import Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from zzol_relay.base.background.executors import keep_default_executor_working
from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.version import __version__

if TYPE_CHECKING:
    import aiohttp


_KEEP_ALIVE_SECONDS = 1.0
"""Kept short because some servers close idle connections after two seconds, failing any request sent just then."""
_MAX_HEADER_BYTES = 64 * 1024
"""Size limit for the status line and each response header. Cookies and security policies can reach 15 kB."""
_MAX_HEADERS = 256
_DNS_TTL_SECONDS = 10
"""How long DNS results are cached."""
_BODY_TIMEOUT_SECONDS = 1.0
"""How long ``notify`` waits for the response body, which it reads only so that the connection can be reused."""
_STATUS_LINE = re.compile(
    # Interim responses, such as "103 Early Hints", may come first.
    rb"\s*(?:HTTP/1\.[01] 1\d\d\b[^\n]*\n(?:[^\r\n][^\n]*\n)*\r?\n)*HTTP/1\.[01] (?P<status>[2-9]\d\d)\s"
)


class NoAnswerError(Exception):
    """A request didn't receive a complete response. The error message never contains secrets.

    ``sent`` is False if no connection was established, in which case the server can't have seen the request.
    """

    def __init__(self, message: str, *, sent: bool, timed_out: bool = False) -> None:
        super().__init__(message)
        self.sent = sent
        self.timed_out = timed_out


@dataclasses.dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response with any status code.

    ``truncated`` is True if the body exceeded ``max_body_bytes``, or if ``notify`` couldn't read it.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    truncated: bool = False


def checked_url(name: str, url: str) -> str:
    """Strip stray quotes and whitespace from ``url``. Raise ``ConfigurationError`` unless it's an HTTP(S) URL."""
    try:
        url = unwrapped(url) if isinstance(url, str) else ""
        parts = urlsplit(url)
        # Encoding raises UnicodeError, a ValueError, for malformed host names such as "a..b".
        host = (parts.hostname or "").encode("idna")
        if host and parts.scheme in ("http", "https") and parts.port != 0 and not re.search(r"[\x00-\x20\x7f]", url):
            return url
    except ValueError:
        pass
    raise ConfigurationError(f"{name} is not an HTTP address; write it like 'http://backend:3000/relay'")


@dataclasses.dataclass(slots=True)
class _Exchange:
    """The progress of one request, which remains available even if the request fails.

    ``start`` buffers the beginning of the response until the status code has been parsed.
    """

    transport: asyncio.Transport | None = None
    reused_connection: bool = False
    start: bytes = b""
    status: int | None = None
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def receive(self, data: bytes) -> None:
        if self.status is not None or len(self.start) >= _MAX_HEADER_BYTES:
            return
        self.start += data[:_MAX_HEADER_BYTES]
        head = _STATUS_LINE.match(self.start)
        if head is not None:
            self.status = int(head["status"])


_exchange: ContextVar[_Exchange] = ContextVar("exchange")
"""The exchange for the request that the current task is sending."""


class _Tap(asyncio.Protocol):
    """Wraps aiohttp's protocol so that ``exchange`` sees the response bytes before aiohttp parses them.

    This preserves the status code, which aiohttp doesn't report if any of the bytes it has read are malformed.
    """

    def __init__(self, protocol: asyncio.Protocol, exchange: _Exchange) -> None:
        self._protocol = protocol
        self.exchange = exchange

    def data_received(self, data: bytes) -> None:
        self.exchange.receive(data)
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


class Endpoint:
    """A client for one URL, with its own connection pool. Use it and ``close()`` it on the same event loop.

    ``name`` identifies the URL's source in ``ConfigurationError`` messages. ``connections`` is the pool size. Requests
    time out after ``timeout`` seconds, including any wait for a free connection. Callers must limit the number of
    waiting requests.

    Credentials in the URL are sent using Basic authentication, unless a request has its own ``Authorization`` header.
    """

    def __init__(
        self, name: str, url: str, *, timeout: float, connections: int, max_body_bytes: int = 1024 * 1024
    ) -> None:
        try:
            import aiohttp  # noqa: F401
        except ImportError:
            raise ConfigurationError(
                f"{name} needs aiohttp: run pip install '.[http]' in a clone of zzol-relay"
            ) from None
        url = checked_url(name, url)
        parts = urlsplit(url)
        self.host = parts.netloc.rpartition("@")[2]
        """The host and port, for logs. The rest of the URL may hold a secret."""
        self._url = url.replace(parts.netloc, self.host, 1)
        self._headers = {"User-Agent": f"zzol-relay/{__version__}", "Accept-Encoding": "identity"}
        if parts.username or parts.password:
            self._headers["Authorization"] = _basic(parts.username or "", parts.password or "")
        self._timeout = timeout
        self._connections = connections
        self._max_body_bytes = max_body_bytes
        self._session: aiohttp.ClientSession | None = None

    async def get(self, headers: Mapping[str, str] | None = None) -> Response:
        """Send a GET request. Raise ``NoAnswerError`` if there is no complete response."""
        return await self._request("GET", None, headers or {}, _Exchange())

    async def post(self, body: bytes, headers: Mapping[str, str] | None = None) -> Response:
        """POST a JSON body without retrying. Raise ``NoAnswerError`` if there is no complete response."""
        return await self._request("POST", body, _for_json(headers or {}), _Exchange())

    async def notify(self, body: bytes, headers: Mapping[str, str]) -> Response:
        """POST a JSON body, retrying if a reused connection fails. The server may receive duplicates.

        Only the response's status code is required; the rest may be malformed or missing. Raises ``NoAnswerError`` if
        no status code arrives.
        """
        old_connections = self._connections
        while True:
            exchange = _Exchange()
            try:
                return await self._request("POST", body, _for_json(headers), exchange, body_wait=_BODY_TIMEOUT_SECONDS)
            except NoAnswerError as error:
                if exchange.status is not None:
                    return Response(exchange.status, exchange.headers, b"", truncated=True)
                # Some servers, such as uWSGI, close a connection after each response and do not announce it.
                was_closed = exchange.reused_connection and not error.timed_out
                if not was_closed or not old_connections:
                    raise
                old_connections -= 1

    async def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _request(
        self,
        method: str,
        body: bytes | None,
        headers: Mapping[str, str],
        exchange: _Exchange,
        *,
        body_wait: float | None = None,
    ) -> Response:
        import aiohttp

        session = self._session or self._open()
        before = _exchange.set(exchange)
        try:
            async with session.request(
                method, self._url, data=body, headers=headers, allow_redirects=False
            ) as response:
                exchange.headers = response.headers
                if response.status == 204 and exchange.transport is not None:
                    # Django sends a body even with a 204 response. Don't reuse the connection, because a late body
                    # would be mistaken for the start of the next response.
                    exchange.transport.close()
                async with asyncio.timeout(body_wait):
                    return await self._read(response)
        except aiohttp.ConnectionTimeoutError:
            raise NoAnswerError(f"no connection to {self.host} within {self._timeout:g} s", sent=False) from None
        except aiohttp.ClientConnectorError as error:
            raise NoAnswerError(f"cannot connect to {self.host}: {_reason(error.os_error)}", sent=False) from None
        except TimeoutError:
            text = f"no answer from {self.host} within {self._timeout:g} s"
            raise NoAnswerError(text, sent=True, timed_out=True) from None
        except aiohttp.ClientResponseError:
            text = (
                f"the request to {self.host} failed: the answer is not valid HTTP, has a header of more than"
                f" {_MAX_HEADER_BYTES // 1024} KiB, or has more than {_MAX_HEADERS} headers"
            )
            raise NoAnswerError(text, sent=True) from None
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError, ValueError) as error:
            # Report only the type: the exception's message may contain the URL, a header or part of the response.
            raise NoAnswerError(f"the request to {self.host} failed: {type(error).__name__}", sent=True) from None
        finally:
            _exchange.reset(before)

    async def _read(self, response: aiohttp.ClientResponse) -> Response:
        content = bytearray()
        while len(content) <= self._max_body_bytes:
            part = await response.content.readany()
            if not part:
                break
            content += part
        truncated = len(content) > self._max_body_bytes
        return Response(response.status, response.headers, bytes(content[: self._max_body_bytes]), truncated)

    def _open(self) -> aiohttp.ClientSession:
        import aiohttp

        class Connector(aiohttp.TCPConnector):
            async def connect(self, *arguments: Any, **options: Any) -> aiohttp.connector.Connection:
                connection = await super().connect(*arguments, **options)
                if connection.transport is not None and connection.protocol is not None:
                    _attach_tap(connection.transport, connection.protocol, _exchange.get())
                return connection

        keep_default_executor_working()
        limits: dict[str, Any] = {"max_line_size": _MAX_HEADER_BYTES, "max_field_size": _MAX_HEADER_BYTES}
        # Older versions of aiohttp have no such limit.
        if "max_headers" in inspect.signature(aiohttp.ClientSession).parameters:
            limits["max_headers"] = _MAX_HEADERS
        self._session = aiohttp.ClientSession(
            connector=Connector(
                limit=self._connections, keepalive_timeout=_KEEP_ALIVE_SECONDS, ttl_dns_cache=_DNS_TTL_SECONDS
            ),
            # Let the connect timeout fire before the total timeout, so that we can tell when nothing was sent.
            timeout=aiohttp.ClientTimeout(self._timeout, connect=0.9 * self._timeout, ceil_threshold=float("inf")),
            headers=self._headers,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
            **limits,
        )
        return self._session


def _attach_tap(transport: asyncio.Transport, protocol: asyncio.Protocol, exchange: _Exchange) -> None:
    """Pass the next response on this connection to ``exchange``."""
    tap = transport.get_protocol()
    exchange.transport = transport
    exchange.reused_connection = isinstance(tap, _Tap)
    if isinstance(tap, _Tap):
        tap.exchange = exchange
    else:
        transport.set_protocol(_Tap(protocol, exchange))


def _for_json(headers: Mapping[str, str]) -> dict[str, str]:
    return {"Content-Type": "application/json", **headers}


def _basic(user: str, password: str) -> str:
    """Build a Basic authentication header from URL credentials."""
    encoded = f"{unquote(user)}:{unquote(password)}".encode(errors="surrogateescape")
    return f"Basic {base64.b64encode(encoded).decode()}"


def _reason(error: BaseException) -> str:
    """Return the reason for a connection failure, which asyncio replaces with a generic "Connect call failed"."""
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or type(error).__name__
