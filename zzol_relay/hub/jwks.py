"""The public keys that a login service publishes at a URL, as a JSON Web Key Set (RFC 7517)."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from typing import Any, NamedTuple

import jwt
import msgspec

from zzol_relay.background.tasks import end_tasks
from zzol_relay.core.errors import ConfigurationError
from zzol_relay.http_client import Endpoint, NoAnswerError

__all__ = ["ALGORITHMS", "KeySet", "KeysUnavailableError", "PublicKey"]

REFRESH = 300.0
"""Seconds after which the keys are fetched again, so that a removed key stops working."""
PAUSE = 5.0
"""The least time between two fetches, whatever tokens come."""
_TIMEOUT = 3.0
_MAX_SIZE = 256 * 1024
_SHORTEST_RSA = 2048
_BY_KIND = {
    "RSA": ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    "P-256": ["ES256"],
    "P-384": ["ES384"],
    "P-521": ["ES512"],
    "Ed25519": ["EdDSA"],
}
"""No secrets: everybody who can read the URL could sign with them."""
ALGORITHMS = tuple(algorithm for algorithms in _BY_KIND.values() for algorithm in algorithms)


class KeysUnavailableError(Exception):
    """The URL gave no usable key. The message holds no secret."""


class PublicKey(NamedTuple):
    id: object
    key: Any
    algorithms: list[str]


class _Set(msgspec.Struct):
    keys: list[Any]


class KeySet:
    """``keys`` are those of the last good answer. They stay for as long as the URL fails. Use it on one event loop."""

    def __init__(self, url: str) -> None:
        if not jwt.algorithms.has_crypto:
            raise ConfigurationError("a JWKS URL gives public keys: pip install cryptography")
        self.keys: list[PublicKey] = []
        self._http = Endpoint("the JWKS URL", url, timeout=_TIMEOUT, connections=1, max_answer=_MAX_SIZE)
        self._fetch: asyncio.Task[str | None] | None = None
        self._began = self._succeeded = -math.inf

    async def keep_fresh(self) -> None:
        """Wait until a fetch is due, and make it. Raises ``KeysUnavailableError``."""
        while (wait := max(self._succeeded + REFRESH, self._began + PAUSE) - time.monotonic()) > 0:
            await asyncio.sleep(wait)
        if problem := await self._shared_fetch():
            raise KeysUnavailableError(problem)

    async def look_again(self) -> bool:
        """Fetch the keys, unless that was done just now. Returns whether they are newer than this call."""
        is_running = self._fetch is not None and not self._fetch.done()
        if not is_running and time.monotonic() < self._began + PAUSE:
            return False
        return await self._shared_fetch() is None and not is_running

    async def stop(self) -> None:
        if self._fetch is not None:
            await end_tasks((self._fetch,))
            self._fetch = None

    async def _shared_fetch(self) -> str | None:
        """What went wrong, if anything."""
        if (fetch := self._fetch) is None or fetch.done():
            self._began = time.monotonic()
            fetch = self._fetch = asyncio.create_task(self._read(), name="zzol-relay-hub-keys")
        # Unlike a plain await, this leaves the fetch to the others if the caller is cancelled.
        await asyncio.wait((fetch,))
        return "the hub has stopped" if fetch.cancelled() else fetch.result()

    async def _read(self) -> str | None:
        try:
            answer = await self._http.get({"Accept": "application/json"})
        except NoAnswerError as error:
            return str(error)
        finally:
            await self._http.close()
        if answer.status != 200:
            return f"{self._http.host} answered with HTTP status {answer.status}"
        try:
            found = msgspec.json.decode(answer.body, type=_Set).keys
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return f'the answer of {self._http.host} is not {{"keys": [...]}} within {_MAX_SIZE} bytes; check the URL'
        if not (keys := [key for each in found if (key := _usable(each))]):
            return f"{self._http.host} has no public RSA, EC or Ed25519 key for signatures"
        self.keys, self._succeeded = keys, time.monotonic()
        return None


def _usable(given: Any) -> PublicKey | None:
    """A set may also have keys for encryption, and kinds that we do not know."""
    with suppress(jwt.PyJWTError, AttributeError, LookupError, TypeError, ValueError):
        if given.get("use", "sig") != "sig" or "verify" not in given.get("key_ops", ["verify"]):
            return None
        kind = given["crv"] if given["kty"] in ("EC", "OKP") else given["kty"]
        algorithms = [each for each in _BY_KIND[kind] if given.get("alg", each) == each]
        public = {name: given[name] for name in ("kty", "crv", "n", "e", "x", "y") if name in given}
        key = jwt.PyJWK(public, algorithms[0]).key
        if kind != "RSA" or key.key_size >= _SHORTEST_RSA:
            return PublicKey(given.get("kid"), key, algorithms)
    return None
