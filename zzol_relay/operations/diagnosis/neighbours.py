"""Finds *neighbors*: other deployments that use the same streams in the same Redis.

Neighbors receive each other's events. ``app/admission.py`` keeps most newcomers out, and this module reports the rest.
Services that share streams deliberately have different ``source`` settings and aren't reported.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress

import msgspec
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.identity import read_beats, read_identity
from zzol_relay.base.deployment.redis.deployments import (
    ANNOUNCE_INTERVAL_SECONDS,
    Deployment,
    announce,
    read_deployments,
)
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.errors import BrokerUnavailableError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream, prefix_of
from zzol_relay.operations.sql.procedure_keys import read_procedure_keys
from zzol_relay.recovery.failover.other_prefixes import OtherPrefixes
from zzol_relay.recovery.failover.sql.store import TimelineStore
from zzol_relay.recovery.partners import RUNNING_TIMEOUT_SECONDS

_log = get_logger("zzol_relay.health")


class Neighbours:
    """Discovers other deployments.

    Running processes register their deployment with ``announce``, and operator tools list the others with ``find``.
    """

    def __init__(self, database: Database, servers: Servers, settings: Settings) -> None:
        self._db = database
        self._servers = servers
        self._settings = settings
        self._next = 0.0
        self._own: Deployment | None = None
        self._logged: set[str] = set()

    def announce(self, process: bytes, declared: Iterable[str], used_keys: Iterable[str], *, is_worker: bool) -> None:
        """Register this deployment in Redis and log each new neighbor. Call this after each heartbeat.

        Never call it after a failed heartbeat, because other processes conclude that we can write to our database.
        ``declared`` lists this process's stream names, and ``used_keys`` the shards that it has published to.
        """
        if time.monotonic() < self._next:
            return
        id_, database = read_identity(self._db, create=True)
        streams = frozenset(declared)
        if is_worker:
            streams |= self._polled_streams(used_keys)
        own = Deployment(id_, database, self._settings.source, process.hex(), streams)
        self._own = own
        self._next = time.monotonic() + ANNOUNCE_INTERVAL_SECONDS
        with suppress(BrokerUnavailableError):
            announce(self._servers, self._settings.key_prefix, own)
            found = self._find(own.id, own.database)
            for other in found:
                if other.database not in self._logged:
                    _log.warning(
                        "another deployment uses the same streams in this Redis; 'zzol-relay check' says what to do",
                        extra={"database": other.database, "streams": ",".join(sorted(other.streams))},
                    )
            self._logged = {other.database for other in found}

    def sign_off(self) -> None:
        """Mark this deployment as stopped if no process is left. Call this after deleting our heartbeat.

        Processes that start on a promoted replica then don't have to wait until our record is old.
        """
        if self._own is None:
            return
        if all(each.is_silent(self._settings.heartbeat_interval) for each in InstanceStore(self._db).all()):
            with suppress(BrokerUnavailableError):
                announce(self._servers, self._settings.key_prefix, msgspec.structs.replace(self._own, stopped=True))

    def find(self) -> list[Deployment]:
        """Return the neighbors, each with the streams it shares with us. Database and Redis errors propagate."""
        return self._find(*read_identity(self._db, create=False))

    def _polled_streams(self, used_keys: Iterable[str]) -> set[str]:
        """Return the streams under our key prefix that a worker publishes to, including ones it doesn't declare."""
        keys = set(used_keys)
        # Include the stored procedures' shards so that we can warn before the first event is published. Lacking
        # permission to read them must not make the heartbeat fail.
        with suppress(SQLAlchemyError, SchemaError):
            keys.update(read_procedure_keys(self._db))
        return {logical_stream(key) for key in keys if prefix_of(key) == self._settings.key_prefix}

    def _find(self, id_: str, database: str) -> list[Deployment]:
        now, listed = read_deployments(self._servers, self._settings.key_prefix)
        if all((each.id, each.database) == (id_, database) for each in listed):
            return []
        processes = read_beats(self._db)

        def is_other(each: Deployment) -> bool:
            # If only the ID or only the address differs, this may be our own deployment after a failover (new address)
            # or with recreated tables (new ID). It may also be a database copy (same ID) or another server with the
            # same name. Treat it as another deployment only if a process that we don't know announced it recently.
            differences = (each.id != id_) + (each.database != database)
            return differences == 2 or (
                differences == 1 and now - each.at < RUNNING_TIMEOUT_SECONDS and each.process not in processes
            )

        ours = [each for each in listed if not is_other(each)]
        found = []
        for other in filter(is_other, listed):
            overlaps = [each.streams & other.streams for each in ours if each.source == other.source]
            # Our streams are unknown until our first process starts, so assume that all of the other's streams overlap.
            first = other.streams if not ours and other.source == self._settings.source else frozenset()
            shared = first.union(*overlaps)
            if shared:
                found.append(msgspec.structs.replace(other, streams=shared))
        return found


class ForeignShards:
    """The set of shards whose ``key_prefix`` belongs to another database.

    The constructor queries the database, so it may raise database errors.
    """

    def __init__(self, database: Database, redis: Servers, settings: Settings) -> None:
        identity = TimelineStore(database).read(with_shards=False).identity
        self._prefixes = OtherPrefixes(redis, settings.key_prefix, lambda: [identity])

    def __contains__(self, stream_key: str) -> bool:
        """Return whether another database owns the shard.

        Redis is queried only if the key prefix differs from ours. Raises ``BrokerUnavailableError`` if that fails.
        """
        return self._prefixes.has_owner(stream_key)
