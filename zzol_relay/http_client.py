"""The HTTP client for all requests that the relay sends. It is not public API.

An ``Endpoint`` talks to one address from the configuration, and to no other: it follows no redirect, and takes no proxy
from the environment. It keeps no cookies, so no request carries anything of another one.
"""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from zzol_relay.core.errors import ConfigurationError
from zzol_relay.core.key_forms import unwrapped
from zzol_relay.version import __version__

if TYPE_CHECKING:
    import aiohttp

__all__ = ["Answer", "Endpoint", "NoAnswerError", "checked_url"]

_KEEP_ALIVE = 1.0
"""Servers close idle connections after as little as two seconds. A request that is sent just then would fail."""


class NoAnswerError(Exception):
    """A request got no complete answer. The message holds no secret.

    ``sent`` is false if no connection was made, so the server cannot have seen the request.
    """

    def __init__(self, message: str, *, sent: bool) -> None:
        super().__init__(message)
        self.sent = sent


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """An answer of any status. ``cut``: the body is longer than ``max_answer``, and this is only its start."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    cut: bool = False


def checked_url(name: str, url: str) -> str:
    """``url`` without what was pasted around it. Raises ``ConfigurationError`` unless it is an HTTP address."""
    try:
        url = unwrapped(url) if isinstance(url, str) else ""
        parts = urlsplit(url)
        # This raises for a name such as "a..b".
        host = (parts.hostname or "").encode("idna")
        if host and parts.scheme in ("http", "https") and parts.port != 0 and not re.search(r"[\x00-\x20\x7f]", url):
            return url
    except ValueError:
        pass
    raise ConfigurationError(f"{name} is not an HTTP address; write it like 'http://backend:3000/relay'")


class Endpoint:
    """One URL, with its own connections. Use it on one event loop, and ``close()`` it there.

    ``name`` says in a ``ConfigurationError`` where the URL comes from. A request ends after ``timeout`` seconds,
    including its wait for one of the ``connections``. Callers bound the number of requests that wait.
    """

    def __init__(self, name: str, url: str, *, timeout: float, connections: int, max_answer: int = 1024 * 1024) -> None:
        try:
            import aiohttp  # noqa: F401
        except ImportError:
            raise ConfigurationError(f"{name} needs aiohttp: pip install 'zzol-relay[http]'") from None
        self._url = checked_url(name, url)
        self.host = urlsplit(self._url).netloc.rpartition("@")[2]
        """For logs. The rest of the URL may hold a secret."""
        self._timeout = timeout
        self._connections = connections
        self._max_answer = max_answer
        self._session: aiohttp.ClientSession | None = None

    async def get(self, headers: Mapping[str, str] | None = None) -> Answer:
        """Raises ``NoAnswerError``."""
        return await self._request("GET", None, headers or {})

    async def post(self, body: bytes, headers: Mapping[str, str] | None = None) -> Answer:
        """Send JSON, once. Raises ``NoAnswerError``."""
        return await self._request("POST", body, {"Content-Type": "application/json", **(headers or {})})

    async def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _request(self, method: str, body: bytes | None, headers: Mapping[str, str]) -> Answer:
        import aiohttp

        session = self._session or self._open()
        try:
            async with session.request(method, self._url, data=body, headers=headers, allow_redirects=False) as answer:
                content = bytearray()
                while len(content) <= self._max_answer and (part := await answer.content.readany()):
                    content += part
                cut = len(content) > self._max_answer
                return Answer(answer.status, answer.headers, bytes(content[: self._max_answer]), cut)
        except aiohttp.ConnectionTimeoutError:
            raise NoAnswerError(f"no connection to {self.host} within {self._timeout:g} s", sent=False) from None
        except aiohttp.ClientConnectorError as error:
            raise NoAnswerError(f"cannot connect to {self.host}: {_reason(error.os_error)}", sent=False) from None
        except TimeoutError:
            raise NoAnswerError(f"no answer from {self.host} within {self._timeout:g} s", sent=True) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            # Their messages may hold the URL, a header, or a part of the answer.
            raise NoAnswerError(f"the request to {self.host} failed: {type(error).__name__}", sent=True) from None

    def _open(self) -> aiohttp.ClientSession:
        import aiohttp

        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=self._connections, keepalive_timeout=_KEEP_ALIVE),
            # The time to connect ends a little earlier, so that the error tells that nothing was sent.
            timeout=aiohttp.ClientTimeout(self._timeout, connect=0.9 * self._timeout, ceil_threshold=float("inf")),
            headers={"User-Agent": f"zzol-relay/{__version__}", "Accept-Encoding": "identity"},
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=False,
        )
        return self._session


def _reason(error: BaseException) -> str:
    """asyncio writes "Connect call failed" in place of the reason."""
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or type(error).__name__
