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
"""How long a prefix's idle time is cached."""


class OtherPrefixes:
    """Checks whether another database owns a key prefix. Thread-safe.

    ``used`` returns the databases that this process has connected to, most recent first.

    A prefix that only our database has used, for example before ``key_prefix`` was changed, counts as our own.
    """

    def __init__(self, redis: Servers, own: str, used: Callable[[], Collection[Identity]]) -> None:
        self._redis = redis
        self._used = used
        self._cache: dict[str, tuple[float, float]] = {}
        self.own = own

    def has_living_owner(self, stream_key: str) -> bool:
        """Return whether another database recently used the key's prefix. May raise ``BrokerUnavailableError``."""
        return self._idle_ms(prefix_of(stream_key)) < ABSENCE_MS

    def without_owner(self, stream_keys: Iterable[str]) -> set[str]:
        """Return the keys whose prefix has no other known owner, even an idle one. Omit keys that can't be checked.

        Repairs need this stricter test: a copy must not refill production's shards even if production is down all day.
        """
        free = set()
        for key in stream_keys:
            with suppress(BrokerUnavailableError):
                if self._idle_ms(prefix_of(key)) == math.inf:
                    free.add(key)
        return free

    def _idle_ms(self, prefix: str) -> float:
        """Return the time since another database used the prefix, or infinity if none has.

        Ignore a database whose last use of the prefix was at least ``ABSENCE_MS`` before our own last use.
        """
        if prefix == self.own:
            return math.inf
        cached_at, idle_ms = self._cache.get(prefix, (-math.inf, math.inf))
        if time.monotonic() - cached_at > _CACHE_TTL_SECONDS:
            idle_ms = self._read_idle_ms(prefix)
            self._cache[prefix] = (time.monotonic(), idle_ms)
        return idle_ms

    def _read_idle_ms(self, prefix: str) -> float:
        now, counters = OriginCounters(self._redis, prefix).read()
        used = list(self._used())
        others = classify_databases(used[0], None, counters, used=used).unrelated if used else counters
        last_of_ours = max((each.at for each in counters if each not in others), default=0)
        return min((now - each.at for each in others if each.at > last_of_ours - ABSENCE_MS), default=math.inf)
