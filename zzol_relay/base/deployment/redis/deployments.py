"""The list of deployments that use a key prefix, in one Redis key. Each process keeps the entry of its own fresh."""

from __future__ import annotations

from typing import Any

import msgspec
from redis.exceptions import RedisError

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe

_TTL_SECONDS = 3600
"""Seconds for which an entry stays after the last process of its deployment."""
_MAX_DEPLOYMENTS = 32


class Deployment(msgspec.Struct, frozen=True):
    """One entry of the list.

    ``id`` is stored in its database, and ``database`` says where that is. ``process`` wrote the entry ``at`` this
    second of Redis's clock. Other releases read this too, so only add to it.
    """

    id: str
    database: str
    source: str
    process: str
    streams: frozenset[str] = frozenset()
    at: int = 0


def read_deployments(servers: Servers, prefix: str) -> tuple[int, list[Deployment]]:
    """Redis's time, and the deployments, the latest first. Raises ``BrokerUnavailableError``."""
    try:
        client = servers.of(_key(prefix))
        time: Any = client.time()
        stored: Any = client.get(_key(prefix))
    except RedisError as error:
        raise BrokerUnavailableError(describe(error)) from error
    try:
        found = msgspec.json.decode(stored or "[]", type=list[Deployment])
    except msgspec.DecodeError:
        found = []
    return time[0], [each for each in found if abs(time[0] - each.at) < _TTL_SECONDS]


def announce(servers: Servers, prefix: str, own: Deployment) -> None:
    """Write the entry of ``own``, and keep the streams of its other processes. Raises ``BrokerUnavailableError``.

    Of two writes at the same moment one is lost. Its process writes again soon.
    """
    now, found = read_deployments(servers, prefix)
    same = [each for each in found if (each.id, each.database, each.source) == (own.id, own.database, own.source)]
    own = msgspec.structs.replace(own, at=now, streams=own.streams.union(*(each.streams for each in same)))
    entries = [own, *(each for each in found if each not in same)][:_MAX_DEPLOYMENTS]
    try:
        servers.of(_key(prefix)).set(_key(prefix), msgspec.json.encode(entries), ex=_TTL_SECONDS)
    except RedisError as error:
        raise BrokerUnavailableError(describe(error)) from error


def _key(prefix: str) -> str:
    return f"{prefix}:deployments"
