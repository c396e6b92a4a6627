"""Keeps the tools of a copy of the database away from production's shards, whose keys its tables still have."""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.recovery.failover.other_prefixes import OtherPrefixes
from zzol_relay.recovery.failover.sql.store import TimelineStore


class ForeignShards:
    """The shards with the ``key_prefix`` of another database. The constructor queries the database, and may raise."""

    def __init__(self, database: Database, redis: Servers, settings: Settings) -> None:
        identity = TimelineStore(database, settings).read(with_shards=False).identity
        self._prefixes = OtherPrefixes(redis, settings.key_prefix, lambda: [identity])

    def __contains__(self, stream_key: str) -> bool:
        """Whether another database owns the shard.

        Queries Redis only for other prefixes than ours. Raises ``BrokerUnavailableError``.
        """
        # without_owner() alone would mistake an outage of Redis for an owner.
        return self._prefixes.has_living_owner(stream_key) or not self._prefixes.without_owner([stream_key])
