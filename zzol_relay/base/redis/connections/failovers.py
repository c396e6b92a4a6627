"""Handle failovers behind a fixed address, such as a DNS name, a Kubernetes service or a proxy.

After such a failover, the address points to the new primary, but open connections stay with the old one, which rejects
writes with READONLY. Because a connection that only reads would never notice, the first rejection invalidates all of
this process's connections to that URL.

``publish_sync()`` then retries on the new primary immediately.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError, ResponseError

from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.redis.connections.errors import describe, error_code, is_generic, is_moved
from zzol_relay.base.redis.connections.gate import gate_of
from zzol_relay.base.redis.connections.redis_py_versions import socket_of


@dataclasses.dataclass(slots=True)
class _Failovers:
    """Counts the failovers detected for one URL. It's fork-safe because it has no lock."""

    count: int = 0


@functools.lru_cache(maxsize=256)
def _failovers_at(url: str) -> _Failovers:
    return _Failovers()


def is_from_replica(error: object) -> bool:
    """Return whether the server rejected a command because it's a replica. If so, nothing was written."""
    return error_code(error) in ("READONLY", "MASTERDOWN")


class FailoverWatch:
    """Detects failovers for one connection. Create it before you connect."""

    def __init__(self, url: str) -> None:
        self._failovers = _failovers_at(url)
        self._known = self._failovers.count
        self._gate = gate_of(url)

    def replaced(self) -> bool:
        """Return True if the connection may be attached to a former primary, or if the URL's gate is closed."""
        return self._failovers.count != self._known or bool(self._gate.reason)

    def record_error(self, error: object) -> None:
        """Record a failover if an error received on this connection came from a replica."""
        # Ignore errors on an already invalidated connection, since they say nothing about newer connections.
        if is_from_replica(error) and not self.replaced():
            self._failovers.count = self._known + 1

    def error_reply(self, message: str) -> ResponseError:
        """Create and record the exception for an error reply. This is the hiredis ``replyError`` callback."""
        error = ResponseError(message)
        self.record_error(error)
        return error


def follow_failovers(pool: Any, url: str, on_lost: Callable[[], None]) -> None:
    """Make a redis-py pool's connections reconnect after a failover, and give them a ``replaced`` property.

    The connections call ``on_lost`` if their server doesn't respond, or replies that a key may be on another server.
    """
    pool.connection_class = _following(pool.connection_class)
    pool.connection_kwargs["watched_url"] = url
    pool.connection_kwargs["on_lost"] = on_lost


@functools.cache
def _following(base: Any) -> type:
    """Return a subclass of connection class ``base`` that reconnects after a failover.

    The subclass is created dynamically because redis-py has separate classes for TCP, TLS and Unix sockets.
    """

    class Following(base):  # type: ignore[misc]
        def __init__(self, watched_url: str, on_lost: Callable[[], None], **options: Any) -> None:
            self._on_lost = on_lost
            self._watched_url = watched_url
            self._watch = FailoverWatch(watched_url)
            super().__init__(**options)

        @property
        def replaced(self) -> bool:
            return self._watch.replaced() or getattr(super(), "replaced", False)

        def connect(self) -> None:
            # The pool calls this method on every checkout.
            if self._watch.replaced():
                self.disconnect()
                if reason := gate_of(self._watched_url).reason:
                    raise RedisConnectionError(reason)
            if socket_of(self) is None:
                self._watch = FailoverWatch(self._watched_url)
                gate_of(self._watched_url).was_used = True
            try:
                super().connect()
            except RedisError:
                self._on_lost()
                raise

        def read_response(self, *arguments: Any, **options: Any) -> Any:
            try:
                return super().read_response(*arguments, **options)
            except RedisError as error:
                self._watch.record_error(error)
                if is_moved(error) or not error_code(error):
                    self._on_lost()
                if isinstance(error, ResponseError) and is_generic(error) and is_client_limit(error):
                    # Raise a connection error, or redis-py would ignore a cluster node's rejection during the handshake
                    # and report a broken pipe instead.
                    raise RedisConnectionError(describe(error)) from error
                raise

    return Following
