"""Track the current primary through Redis Sentinel.

After a failover, the old primary may keep accepting writes for ten seconds, or for as long as the Sentinels can't reach
it. All of those writes are lost. The Sentinel client in redis-py 8.1 stays with the old primary until it's
disconnected, so it loses ten seconds of acknowledged writes after SENTINEL FAILOVER.

Instead, we poll the Sentinels twice a second while connections are in use. A busy process therefore leaves the old
primary within about half a second. In an idle process, the next command triggers a poll but still goes to the old
primary.
"""

from __future__ import annotations

import dataclasses
import functools
import threading
import time
from contextlib import suppress
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.retry import Retry

from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import SENTINEL_REFUSES_LOGIN
from zzol_relay.base.redis.connections.redis_py_versions import normalize_tls_options, socket_of
from zzol_relay.base.redis.connections.url import Address, Login, RedisUrl
from zzol_relay.base.redis.untraced_client import UntracedRedis

_log = get_logger("zzol_relay.streams")

_POLL_INTERVAL_SECONDS = 0.5


class Primary:
    """Tracks the primary's address. Thread-safe, and fork-safe because it holds no lock or connection."""

    def __init__(self, url: RedisUrl, timeout: float) -> None:
        self._service = url.name
        self._sentinels = url.seeds
        self._logins = [url.sentinel_login]
        if url.login.password and not url.sentinel_login.password:
            # Sentinels that require a password often use the same one as the primary.
            shared = dataclasses.replace(url.sentinel_login, username=url.login.username, password=url.login.password)
            self._logins.append(shared)
        # If one Sentinel hangs, there must be time left to query the others and connect to the primary.
        self._timeout = timeout / (len(url.seeds) + 1)
        self._address: Address | None = None
        self._next_poll_at = 0.0
        self._poll_thread: threading.Thread | None = None
        self._failing = False

    def discover(self) -> Address:
        """Query the Sentinels for the primary's address. Raises ``RedisError`` if none knows a working primary."""
        reasons = []
        for sentinel in self._sentinels:
            try:
                address = self._query_sentinel(*sentinel)
            except RedisError as error:
                reasons.append(f"{sentinel[0]}:{sentinel[1]}: {error}")
                continue
            self._address = address
            # Try this Sentinel first next time.
            self._sentinels = tuple(dict.fromkeys((sentinel, *self._sentinels)))
            self._next_poll_at = time.monotonic() + _POLL_INTERVAL_SECONDS
            self._failing = False
            return address
        raise RedisConnectionError(f"no Sentinel knows a primary of {self._service!r} ({'; '.join(reasons)})")

    def has_moved_from(self, address: Address) -> bool:
        """Return whether the primary is no longer at ``address``, according to the last poll.

        This never blocks. If another poll is due, it runs on a background thread.
        """
        now = time.monotonic()
        if now >= self._next_poll_at and not (self._poll_thread and self._poll_thread.is_alive()):
            self._next_poll_at = now + _POLL_INTERVAL_SECONDS
            thread = threading.Thread(target=self._poll, name="zzol-relay-sentinel", daemon=True)
            self._poll_thread = thread
            try:
                thread.start()
            except RuntimeError as error:
                # Threads can't be started during interpreter shutdown.
                self._report(error)
        return address != self._address

    def _poll(self) -> None:
        try:
            self.discover()
        except RedisError as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        if not self._failing:
            _log.warning(
                "cannot get the Redis primary's address from Sentinel; open connections stay in use",
                extra={"error": str(error)},
            )
        self._failing = True

    def _query_sentinel(self, host: str, port: int) -> Address:
        for login in self._logins:
            with suppress(AuthenticationError):
                address = self._query_with_login(login, (host, port))
                self._logins = list(dict.fromkeys((login, *self._logins)))
                return address
        raise RedisConnectionError(
            f"{SENTINEL_REFUSES_LOGIN}; add ?sentinel_password=... and perhaps &sentinel_username=..."
        )

    def _query_with_login(self, login: Login, sentinel: Address) -> Address:
        limits: dict[str, Any] = {"socket_timeout": self._timeout, "socket_connect_timeout": self._timeout}
        with UntracedRedis.from_url(
            login.url(sentinel), retry=Retry(NoBackoff(), 0), protocol=2, decode_responses=True, **limits
        ) as client:
            normalize_tls_options(client.connection_pool)
            fields = client.execute_command("SENTINEL", "MASTER", self._service)
            # While a failover is in progress, only this command returns the new primary.
            named = client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._service)
        watched = dict(zip(fields[::2], fields[1::2], strict=True))
        if not named or ("_down" in watched["flags"] and named == [watched["ip"], watched["port"]]):
            # This Sentinel may be cut off from the others and have missed a failover.
            raise RedisConnectionError("it cannot reach the primary")
        return named[0], int(named[1])


class SentinelConnection(redis.Connection):
    """A redis-py connection that always connects to the current primary."""

    def __init__(self, primary: Primary, **options: Any) -> None:
        self._primary = primary
        super().__init__(**options)  # type: ignore[no-untyped-call]

    @property
    def replaced(self) -> bool:
        """Whether it is connected to a former primary."""
        return socket_of(self) is not None and self._primary.has_moved_from((self.host, self.port))

    def connect(self) -> None:
        """Connect to the current primary, leaving a former one if needed. The pool calls this on every checkout."""
        if self.replaced:
            self.disconnect()  # type: ignore[no-untyped-call]
        if socket_of(self) is None:
            self.host, self.port = self._primary.discover()
        super().connect()  # type: ignore[no-untyped-call]


class SentinelTlsConnection(SentinelConnection, redis.SSLConnection):
    """A ``SentinelConnection`` that uses TLS."""


@functools.lru_cache(maxsize=32)
def primary_of(url: RedisUrl, timeout: float) -> Primary:
    """Return a ``Primary`` shared by this process's connections, so that they all switch servers together."""
    return Primary(url, timeout)
