"""Prevents tools that run against a database copy from using production's shards, which the copied rows refer to."""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.other_prefixes import OtherPrefixes
from zzol_relay.recovery.failover.sql.store import TimelineStore


class ForeignShards:
    """The set of shards whose ``key_prefix`` belongs to another database.

    The constructor queries the database, so it may raise database errors.
    """

    def __init__(self, database: Database, redis: Servers, settings: Settings) -> None:
        identity = TimelineStore(database, settings).read(with_shards=False).identity
        self._prefixes = OtherPrefixes(redis, settings.key_prefix, lambda: [identity])

    def __contains__(self, stream_key: str) -> bool:
        """Return whether another database owns the shard.

        Redis is queried only if the key prefix differs from ours. Raises ``BrokerUnavailableError`` if that fails.
        """
        return self._prefixes.has_owner(stream_key)
