"""Keep this process's shard counts in sync with the deployment's.

The database is the source of truth. Redis caches the counts for processes that cannot reach the database, because
direct events must work without it. If any direct events may have gone to the wrong shards, every shard of the stream
later gets a new epoch, which tells readers that they may have missed events.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.deployment.redis.layout_cache import CachedLayout, LayoutCache, ShardCountReading
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.fences import Fences
from zzol_relay.base.redis.keys import stream_key, stream_keys

_log = get_logger("zzol_relay")


class ShardCounts:
    """Keeps ``layouts`` up to date, and calls ``on_change`` when a stream's shard count changes."""

    def __init__(
        self,
        redis: Servers,
        settings: Settings,
        layouts: KnownLayouts,
        on_change: Callable[[], None],
    ) -> None:
        self._redis = redis
        self._settings = settings
        self._layouts = layouts
        self._on_change = on_change
        # Resharding waits this long after pausing a stream, so counts read before the pause have expired by then.
        self._ttl_seconds = 2 * settings.heartbeat_interval / 5
        self._cache = LayoutCache(redis, settings.key_prefix, self._ttl_seconds)
        self._compared: object = None
        self._compare_at = 0.0
        self._changing = threading.Lock()
        self._has_read = False
        layouts.direct.enable_expiry(self._ttl_seconds, lambda: self._cache.guess(self._direct_shard_counts()))

    def follow(self, shards: Mapping[str, int], pauses: Sequence[Pause], started: float) -> None:
        """Apply the shard counts from the database.

        ``started`` is the ``time.monotonic()`` value just before ``pauses`` was read. ``shards`` must be read after
        ``pauses``.
        """
        with self._changing:
            before, self._has_read = self._layouts.shards(), True
            self._layouts.update_shard_counts(shards)
        paused = {pause.name for pause in pauses if pause.kind == "reshard"}
        stable = {name: count for name, count in shards.items() if name not in paused}
        changing = {name: count for name, count in shards.items() if name in paused}
        self._cache.reading = ShardCountReading(stable, started, changing)
        self._layouts.direct.confirm(started)
        if before != self._layouts.shards():
            self._on_change()

    def cache_count(self, name: str, shards: int) -> None:
        """Cache a newly stored shard count in Redis, so that processes without a database see it at once."""
        self._cache.reading = ShardCountReading({name: shards}, time.monotonic())
        self._cache.reconcile({name: shards})

    def update_redis_cache(self, epochs: Mapping[str, str]) -> None:
        """Cache the shard counts in Redis, and notify readers if a process without a database has used a wrong one."""
        reading, now = self._cache.reading, time.monotonic()
        self._cache.reconcile(reading.changing)
        is_fresh = now - reading.at < self._ttl_seconds
        state = {name: (count, epochs.get(self._first_key(name))) for name, count in reading.shards.items()}
        # If the epochs haven't changed, Redis should still have the cached counts, so skip the comparison. This needs a
        # fresh database reading: while the database is unavailable, Redis data loss doesn't change the epochs in use.
        if is_fresh and state == self._compared and now < self._compare_at and not self._cache.has_guessed():
            return
        cached_layouts = self._cache.reconcile(reading.shards)
        correct = {
            name
            for name, cached in cached_layouts.items()
            if cached.shards == reading.shards[name] and not cached.wrong_until
        }
        self._compared = state if correct == state.keys() else None
        self._compare_at = now + self._settings.heartbeat_interval
        for name, cached in cached_layouts.items():
            # Wait an extra quarter of the TTL (in milliseconds): events sent with the wrong count may be in flight.
            if (
                is_fresh
                and cached.shards == reading.shards[name]
                and 0 < cached.wrong_until < cached.now - self._ttl_seconds * 250
            ):
                self._notify_readers(name, cached)

    def follow_redis_cache(self) -> None:
        """Use the shard counts cached in Redis, unless this process has already read them from the database."""
        if not self._has_read and (cached_layouts := self._cache.reconcile(self._direct_shard_counts())):
            with self._changing:
                if not self._has_read:
                    self._layouts.update_shard_counts(
                        {name: cached.shards for name, cached in cached_layouts.items() if cached.shards}
                    )

    def _notify_readers(self, name: str, cached: CachedLayout) -> None:
        with suppress(BrokerError):
            for key in stream_keys(self._settings.key_prefix, name, cached.shards):
                Fences(self._redis).fence(key)
            self._cache.reconcile({name: cached.shards}, notified_until=cached.wrong_until)
            _log.warning(
                "a process without database access may have sent direct events to the wrong shards; the stream's"
                " readers are notified that they may have missed events",
                extra={"stream": name, "fix": f"declare shards={cached.shards} in every process"},
            )

    def _direct_shard_counts(self) -> dict[str, int]:
        return {name: len(self._layouts.direct.by_stream[name]) for name in self._layouts}

    def _first_key(self, name: str) -> str:
        return stream_key(self._settings.key_prefix, name, 0)
