"""Follows a failover behind one address, such as a DNS name, a Kubernetes service or a proxy.

The address then leads to the new primary, but open connections stay with the old one, which answers READONLY. A
connection that only reads would never find out. So the first refusal retires all of this process's connections to it.

``publish_sync()`` then tries the new primary at once.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError, ResponseError

from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.redis.connections.errors import describe, error_code, is_moved
from zzol_relay.base.redis.connections.redis_py_versions import socket_of


@dataclasses.dataclass(slots=True)
class _Failovers:
    """Counts the failovers at one URL. It holds no lock, so it survives a fork."""

    count: int = 0


@functools.lru_cache(maxsize=256)
def _failovers_at(url: str) -> _Failovers:
    return _Failovers()


def is_from_replica(error: object) -> bool:
    """Whether a server refused a command because it is a replica. It has written nothing."""
    return error_code(error) in ("READONLY", "MASTERDOWN")


class FailoverWatch:
    """Detects failovers for one connection. Create it before you connect."""

    def __init__(self, url: str) -> None:
        self._failovers = _failovers_at(url)
        self._known = self._failovers.count

    def replaced(self) -> bool:
        """Whether the connection may lead to a former primary."""
        return self._failovers.count != self._known

    def record_error(self, error: object) -> None:
        """Record an error reply of the connection."""
        # The refusal of a retired connection says nothing about those that were opened since.
        if is_from_replica(error) and not self.replaced():
            self._failovers.count = self._known + 1

    def error_reply(self, message: str) -> ResponseError:
        """For hiredis's ``replyError``: makes the error, and records it."""
        error = ResponseError(message)
        self.record_error(error)
        return error


def follow_failovers(pool: Any, url: str, on_lost: Callable[[], None]) -> None:
    """Make the connections of a redis-py pool connect again after a failover. They get the property ``replaced``.

    They call ``on_lost`` when their server does not answer, or says that another one may be responsible.
    """
    pool.connection_class = _following(pool.connection_class)
    pool.connection_kwargs["watched_url"] = url
    pool.connection_kwargs["on_lost"] = on_lost


@functools.cache
def _following(base: Any) -> type:
    """A subclass of ``base`` that follows failovers.

    redis-py has one class for TCP, one for TLS and one for Unix sockets.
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
            # The pool calls this each time before it hands out the connection.
            if self._watch.replaced():
                self.disconnect()
            if socket_of(self) is None:
                self._watch = FailoverWatch(self._watched_url)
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
                if isinstance(error, ResponseError) and is_client_limit(error):
                    # redis-py ignores a cluster's refusal during its handshake, and then reports a broken pipe.
                    raise RedisConnectionError(describe(error)) from error
                raise

    return Following
