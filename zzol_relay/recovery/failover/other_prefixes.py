"""Keep a copy of the database from writing to production's shards.

Each outbox row stores its shard's Redis key, so even a copy with its own ``key_prefix`` has rows that point to
production's shards.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import prefix_of
from zzol_relay.recovery.failover.redis.counters import OriginCounters
from zzol_relay.recovery.failover.timeline import ABSENCE_MS, Identity, classify_databases

_CACHE_TTL_SECONDS = 5.0
"""How long the answer for a prefix is cached."""


class OtherPrefixes:
    """Checks whether another database owns a key prefix. Thread-safe.

    ``used`` returns the databases that this process has connected to, most recent first.

    A prefix that only our database has used, for example before ``key_prefix`` was changed, counts as our own.
    """

    def __init__(self, redis: Servers, own: str, used: Callable[[], Collection[Identity]]) -> None:
        self._redis = redis
        self._used = used
        self._cache: dict[str, tuple[float, bool]] = {}
        self.own = own

    def has_owner(self, stream_key: str) -> bool:
        """Return whether another database owns the key's prefix. May raise ``BrokerUnavailableError``.

        An idle owner counts too: a copy must not write to production's shards even if production is down all day.
        """
        prefix = prefix_of(stream_key)
        if prefix == self.own:
            return False
        cached_at, has_owner = self._cache.get(prefix, (-math.inf, False))
        if time.monotonic() - cached_at > _CACHE_TTL_SECONDS:
            has_owner = self._read_has_owner(prefix)
            self._cache[prefix] = (time.monotonic(), has_owner)
        return has_owner

    def without_owner(self, stream_keys: Iterable[str]) -> set[str]:
        """Return the keys whose prefix has no other owner. Omit keys that can't be checked."""
        free = set()
        for key in stream_keys:
            with suppress(BrokerUnavailableError):
                if not self.has_owner(key):
                    free.add(key)
        return free

    def _read_has_owner(self, prefix: str) -> bool:
        """Ignore a database whose last use of the prefix was at least ``ABSENCE_MS`` before our own last use."""
        _, counters = OriginCounters(self._redis, prefix).read()
        used = list(self._used())
        others = classify_databases(used[0], None, counters, used=used).unrelated if used else counters
        last_of_ours = max((each.at for each in counters if each not in others), default=0)
        return any(each.at > last_of_ours - ABSENCE_MS for each in others)
