"""Trims the shards that have a consumer group, although no running process declares their stream with ``groups``.

Publishers do not trim such a shard, and no consumer of the relay does. Without this, it would fill Redis.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import SchemaError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.consumers.redis.trimming import trim_consumed
from zzol_relay.consumers.sql.groups import GroupStore


class UndeclaredGroups:
    def __init__(self, database: Database, redis: Servers) -> None:
        self._database = database
        self._redis = redis
        self._known: dict[str, tuple[frozenset[str], dict[str, str]]] = {}
        """By shard, the groups that the database knows, and their committed offsets."""

    def trim(self, retentions: Mapping[str, float]) -> None:
        """Delete the entries that are past their shard's retention, and that every group has handled."""
        # Direct events continue without the database, and must not fill Redis meanwhile.
        with suppress(SQLAlchemyError, SchemaError):
            for key in retentions:
                store = GroupStore(self._database, logical_stream(key))
                self._known[key] = (store.known(key).groups, store.bookmarks(key))
        for key in retentions.keys() & self._known.keys():
            trim_consumed(self._redis, key, retentions[key], *self._known[key])
