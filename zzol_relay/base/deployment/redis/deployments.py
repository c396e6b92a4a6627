"""Track the deployments that use a key prefix.

The list is stored in a single Redis key. Each process periodically refreshes its own deployment's record.
"""

from __future__ import annotations

from typing import Any

import msgspec
from redis.exceptions import RedisError

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe

ANNOUNCE_INTERVAL_SECONDS = 10.0
_TTL_SECONDS = 3600
"""How long a deployment stays listed after its last refresh."""
_MAX_DEPLOYMENTS = 32


class Deployment(msgspec.Struct, frozen=True):
    """A deployment's record in the list. Other releases read this format too, so fields may only be added.

    ``id`` is the ID stored in the deployment's database, and ``database`` is that database's location. ``process`` is
    the last process to write the record, and ``at`` is when it did so, in Unix seconds according to the Redis clock.
    ``stopped`` means that ``process`` has moved to another database, or was the last one to shut down.
    """

    id: str
    database: str
    source: str
    process: str
    streams: frozenset[str] = frozenset()
    at: int = 0
    stopped: bool = False


def read_deployments(servers: Servers, prefix: str) -> tuple[int, list[Deployment]]:
    """Return the Redis time and the deployments, most recently refreshed first. Raises ``BrokerUnavailableError``."""
    try:
        client = servers.of(deployments_key(prefix))
        time: Any = client.time()
        stored: Any = client.get(deployments_key(prefix))
    except RedisError as error:
        raise BrokerUnavailableError(describe(error)) from error
    try:
        found = msgspec.json.decode(stored or "[]", type=list[Deployment])
    except msgspec.DecodeError:
        found = []
    return time[0], [each for each in found if abs(time[0] - each.at) < _TTL_SECONDS]


def announce(servers: Servers, prefix: str, own: Deployment) -> None:
    """Refresh the record for deployment ``own``, keeping the streams that its other processes have announced.

    Concurrent writes can overwrite each other, which is harmless because each process soon announces itself again.
    Raises ``BrokerUnavailableError``.
    """
    now, found = read_deployments(servers, prefix)
    same = [each for each in found if (each.id, each.database, each.source) == (own.id, own.database, own.source)]
    own = msgspec.structs.replace(own, at=now, streams=own.streams.union(*(each.streams for each in same)))
    others = [each for each in found if each not in same]
    # After a failover, this process has left its former database. Any process that is still there soon says so.
    others = [msgspec.structs.replace(each, stopped=True) if each.process == own.process else each for each in others]
    entries = [own, *others][:_MAX_DEPLOYMENTS]
    try:
        servers.of(deployments_key(prefix)).set(deployments_key(prefix), msgspec.json.encode(entries), ex=_TTL_SECONDS)
    except RedisError as error:
        raise BrokerUnavailableError(describe(error)) from error


def deployments_key(prefix: str) -> str:
    return f"{prefix}:deployments"
