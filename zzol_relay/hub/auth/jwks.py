"""Fetch and cache the public keys that an identity provider publishes as a JSON Web Key Set (RFC 7517)."""

from __future__ import annotations

import asyncio
import codecs
import math
import time
from typing import Any

import jwt
import msgspec

from zzol_relay.base.background.tasks import end_tasks, start_task
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.http_client import Endpoint, NoAnswerError
from zzol_relay.base.log import get_logger
from zzol_relay.hub.auth.public_keys import PublicKey, UnusableKeyError, public_key

_log = get_logger("zzol_relay.hub")

REFRESH_SECONDS = 300.0
"""How often the keys are refetched, so that a key removed by the provider stops working."""
MIN_FETCH_INTERVAL_SECONDS = 5.0
"""The minimum time between two fetches, however many tokens name unknown keys."""
_TIMEOUT_SECONDS = 3.0
_MAX_BYTES = 256 * 1024
_HEADERS = {"Accept": "application/json", "Cache-Control": "no-cache"}
"""A token is rejected permanently if its key isn't in the response, so proxies must not serve a cached response."""


class KeysUnavailableError(Exception):
    """No usable key could be fetched from the JWKS URL. The message contains no secrets."""


class _Set(msgspec.Struct):
    keys: list[Any]


class KeySet:
    """Caches the published ``keys``, keeping the last valid set when a fetch fails. Not thread-safe."""

    def __init__(self, url: str) -> None:
        if not jwt.algorithms.has_crypto:
            raise ConfigurationError("a JWKS URL gives public keys: pip install cryptography")
        self.keys: list[PublicKey] = []
        self._http = Endpoint("the JWKS URL", url, timeout=_TIMEOUT_SECONDS, connections=1, max_body_bytes=_MAX_BYTES)
        self._fetch: asyncio.Task[str | None] | None = None
        self._began = -math.inf
        self._succeeded = -math.inf
        self._skipped: dict[str, str] = {}
        """The reason each unusable key in the last response was skipped, by key ID."""

    async def keep_fresh(self) -> None:
        """Wait until a refresh is due, then fetch the keys. Raise ``KeysUnavailableError`` on failure."""
        while True:
            # Recompute the due time, because another fetch may have run while we slept.
            due_at = max(self._succeeded + REFRESH_SECONDS, self._began + MIN_FETCH_INTERVAL_SECONDS)
            wait = due_at - time.monotonic()
            if wait <= 0:
                break
            await asyncio.sleep(wait)
        problem = await self._shared_fetch()
        if problem:
            raise KeysUnavailableError(problem)

    async def refetch(self) -> bool:
        """Fetch the keys, unless the previous fetch was too recent.

        Return True only if the keys come from a successful fetch that started during this call.
        """
        is_running = self._fetch is not None and not self._fetch.done()
        if not is_running and time.monotonic() < self._began + MIN_FETCH_INTERVAL_SECONDS:
            return False
        return await self._shared_fetch() is None and not is_running

    async def stop(self) -> None:
        if self._fetch is not None:
            await end_tasks((self._fetch,))
            self._fetch = None

    async def _shared_fetch(self) -> str | None:
        """Start a fetch or join the one in progress. Return an error message, or None on success."""
        fetch = self._fetch
        if fetch is None or fetch.done():
            self._began = time.monotonic()
            fetch = start_task(self._read(), name="zzol-relay-hub-keys")
            self._fetch = fetch
        # Unlike a plain await, asyncio.wait() keeps the fetch running for other callers if this one is canceled.
        await asyncio.wait((fetch,))
        return "the hub has stopped" if fetch.cancelled() else fetch.result()

    async def _read(self) -> str | None:
        try:
            response = await self._http.get(_HEADERS)
        except NoAnswerError as error:
            return str(error)
        finally:
            await self._http.close()
        if response.status != 200:
            return f"{self._http.host} answered with HTTP status {response.status}"
        try:
            found = msgspec.json.decode(response.body.removeprefix(codecs.BOM_UTF8), type=_Set).keys
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return f'the answer of {self._http.host} is not {{"keys": [...]}} within {_MAX_BYTES} bytes; check the URL'
        keys = self._usable(found)
        if not keys:
            return f"{self._http.host} has no public RSA, EC or Ed25519 key for signatures"
        self.keys = keys
        self._succeeded = time.monotonic()
        return None

    def _usable(self, published: list[Any]) -> list[PublicKey]:
        """Return the keys that can verify tokens. Warn once about each other key, except encryption keys."""
        keys: list[PublicKey] = []
        skipped: dict[str, str] = {}
        for given in published:
            try:
                key = public_key(given)
            except UnusableKeyError as error:
                kid = given.get("kid") if isinstance(given, dict) else None
                skipped[str(kid)[:100]] = str(error)
                continue
            if key is not None:
                keys.append(key)
        for kid, reason in skipped.items() - self._skipped.items():
            _log.warning("a key of the JWKS URL is not used", extra={"kid": kid, "reason": reason})
        self._skipped = skipped
        return keys
