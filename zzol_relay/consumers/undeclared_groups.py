"""Trim shards that have a consumer group even though no running process declares a consumer for their stream.

Neither publishers nor the relay's consumers trim these shards, so they would otherwise fill up Redis. A stream with a
declared consumer is left to that consumer, which may not have created its group yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.trimming import trim_consumed
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.recovery.losses.shard_state import ShardState
from zzol_relay.recovery.losses.sql.verification import read_progress


class UndeclaredGroups:
    def __init__(self, database: Database, redis: Servers) -> None:
        self._database = database
        self._redis = redis
        self._known: dict[str, tuple[frozenset[str], dict[str, str]]] = {}
        """For each shard, the groups recorded in the database and their committed offsets."""

    def trim(self, retentions: Mapping[str, float], own_consumers: Iterable[Consumer]) -> None:
        """Delete entries that are older than their shard's retention period and that every group has handled."""
        consumed = {each.stream.name for each in own_consumers}
        keys = {key for key in retentions if logical_stream(key) not in consumed}
        if not keys:
            return
        # Use the cached values during a database outage, because direct events keep arriving and could fill up Redis.
        with suppress(SQLAlchemyError, SchemaError):
            progress = self._database.run("groups", lambda connection: read_progress(connection, self._database, keys))
            for key, bookmarks in read_bookmarks(self._database, keys).items():
                self._known[key] = (progress.shards.get(key, ShardState()).groups, bookmarks)
        for key in keys & self._known.keys():
            trim_consumed(self._redis, key, retentions[key], *self._known[key])
