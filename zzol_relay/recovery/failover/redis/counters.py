"""Store the counters of all origins that use a key prefix, and the ID that identifies this Redis to a deployment."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from redis.exceptions import RedisError

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.recovery.failover.timeline import OriginCounter

_MAX_COUNTERS = 32
_TTL_MS = 30 * 24 * 3600 * 1000
_ORIGIN_COUNTERS = read_script(__package__, "counters.lua")


def ask(servers: Servers, key: str, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Send commands to the server that holds ``key``. Raise ``BrokerUnavailableError`` if any of them fails."""
    try:
        replies = exchange(servers.of(key), commands)
    except RedisError as error:
        replies = [error]
    for reply in replies:
        if isinstance(reply, Exception):
            servers.refresh()
            raise BrokerUnavailableError(f"{key}: {describe(reply)}") from reply
    return replies


class OriginCounters:
    """Reads and writes the counter of each origin (source database). Methods may raise ``BrokerUnavailableError``."""

    def __init__(self, servers: Servers, key_prefix: str) -> None:
        self._servers = servers
        self._key = f"{key_prefix}:origins"

    def read(self) -> tuple[int, list[OriginCounter]]:
        """Return the Redis time in milliseconds, and the counters.

        In a cluster, use the clock that is furthest behind, so that no later entry predates the returned time.
        """
        stored, time = ask(self._servers, self._key, [("GET", self._key), ("TIME",)])
        times = [time]
        if self._servers.single is None:
            try:
                times = [client.time() for client in self._servers.all()]
            except RedisError as error:
                raise BrokerUnavailableError(describe(error)) from error
        now = min(int(seconds) * 1000 + int(microseconds) // 1000 for seconds, microseconds in times)
        return now, _decode(stored)

    def read_without_time(self) -> list[OriginCounter]:
        """Return the counters. Unlike ``read``, this works while other nodes of a cluster are down."""
        return _decode(ask(self._servers, self._key, [("GET", self._key)])[0])

    def write(
        self, counter: OriginCounter, *, if_missing: bool = False, read_before: Sequence[OriginCounter] = ()
    ) -> None:
        """Store a counter, unless Redis has reverted to an older copy since it returned ``read_before``."""
        newest = str(max((each.at for each in read_before), default=0))
        arguments = (counter.identity.origin, msgspec.json.encode(counter), str(_MAX_COUNTERS), str(_TTL_MS))
        flag = "1" if if_missing else ""
        ask(self._servers, self._key, [("EVAL", _ORIGIN_COUNTERS, "1", self._key, *arguments, flag, newest)])


def _decode(stored: str | None) -> list[OriginCounter]:
    counters = []
    with suppress(msgspec.DecodeError):
        for at, counter in msgspec.json.decode(stored or "{}", type=dict[str, tuple[str, str]]).values():
            counters.append(msgspec.structs.replace(msgspec.json.decode(counter, type=OriginCounter), at=int(at)))
    return counters


class RedisId:
    """An ID that reveals whether two addresses lead to the same Redis. Methods may raise ``BrokerUnavailableError``."""

    def __init__(self, servers: Servers, key_prefix: str, deployment: str) -> None:
        self._servers = servers
        self._key = f"{key_prefix}:redis:{deployment}"

    def read(self) -> str:
        """Return the ID, or '' if this Redis has none."""
        return str(ask(self._servers, self._key, [("GET", self._key)])[0] or "")

    def write(self, id_: str) -> None:
        ask(self._servers, self._key, [("SET", self._key, id_)])

    def offer(self, id_: str) -> str:
        """Store the ID unless Redis already has one. Return the ID that is now stored."""
        return str(ask(self._servers, self._key, [("SET", self._key, id_, "NX"), ("GET", self._key)])[1])
