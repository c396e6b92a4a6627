"""Finds other deployments that use the same streams in the same Redis. Each would get the other's events.

Services that share streams on purpose differ in the setting ``source``, and are not reported.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress

import msgspec
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.identity import read_identity, read_processes
from zzol_relay.base.deployment.redis.deployments import Deployment, announce, read_deployments
from zzol_relay.base.errors import BrokerUnavailableError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.operations.sql.procedure_keys import read_procedure_keys
from zzol_relay.recovery.failover.other_prefixes import prefix_of
from zzol_relay.recovery.partners import RUNNING_TIMEOUT_SECONDS

_log = get_logger("zzol_relay.health")

_ANNOUNCE_INTERVAL_SECONDS = 10.0


class Neighbours:
    """Discovers other deployments.

    Processes ``announce`` their deployment, and the tools of operators ``find`` the others.
    """

    def __init__(self, database: Database, servers: Servers, settings: Settings) -> None:
        self._db = database
        self._servers = servers
        self._settings = settings
        self._next = 0.0
        self._logged: set[str] = set()

    def announce(self, process: bytes, declared: Iterable[str], used_keys: Iterable[str], *, is_worker: bool) -> None:
        """Register this deployment in Redis, and log each new neighbour. Call it after each heartbeat.

        ``declared`` has the names of this process's streams, and ``used_keys`` the shards that it has published to.
        """
        if time.monotonic() < self._next:
            return
        id_, database = read_identity(self._db, create=True)
        streams = frozenset(declared)
        if is_worker:
            streams |= self._polled_streams(used_keys)
        own = Deployment(id_, database, self._settings.source, process.hex(), streams)
        self._next = time.monotonic() + _ANNOUNCE_INTERVAL_SECONDS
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

    def find(self) -> list[Deployment]:
        """The neighbours, each with the streams that it shares with us. Raises the errors of both servers."""
        return self._find(*read_identity(self._db, create=False))

    def _polled_streams(self, used_keys: Iterable[str]) -> set[str]:
        """The streams of our key prefix that a worker publishes to, whether it declares them or not."""
        keys = set(used_keys)
        # The procedures' keys warn before the first event. A missing grant on them must not fail the heartbeat.
        with suppress(SQLAlchemyError, SchemaError):
            keys.update(read_procedure_keys(self._db))
        return {logical_stream(key) for key in keys if prefix_of(key) == self._settings.key_prefix}

    def _find(self, id_: str, database: str) -> list[Deployment]:
        now, listed = read_deployments(self._servers, self._settings.key_prefix)
        if all((each.id, each.database) == (id_, database) for each in listed):
            return []
        processes = read_processes(self._db)

        def is_other(each: Deployment) -> bool:
            # A failover changes our tables' address, and recreating them changes the id. But a copy has the same
            # id too, and two servers may have the same name. Only a process that we do not know tells these apart.
            differences = (each.id != id_) + (each.database != database)
            return differences == 2 or (
                differences == 1 and now - each.at < RUNNING_TIMEOUT_SECONDS and each.process not in processes
            )

        ours = [each for each in listed if not is_other(each)]
        found = []
        for other in filter(is_other, listed):
            overlaps = [each.streams & other.streams for each in ours if each.source == other.source]
            # Before our first start, nobody knows our streams.
            first = other.streams if not ours and other.source == self._settings.source else frozenset()
            shared = first.union(*overlaps)
            if shared:
                found.append(msgspec.structs.replace(other, streams=shared))
        return found
