"""Store a process's stream declarations in the database, where workers and tools can find them."""

from __future__ import annotations

import threading
from contextlib import suppress

from zzol_relay.app.shard_counts import ShardCounts
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.deployment.sql.instances import Instance, InstanceStore
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.recovery.failover.timeline import Timeline
from zzol_relay.reshard.redis.shards import ShardMover

_log = get_logger("zzol_relay")


class Declarations:
    def __init__(
        self, database: Database, redis: Servers, settings: Settings, layouts: KnownLayouts, shards: ShardCounts
    ) -> None:
        self._database = database
        self._redis = redis
        self._settings = settings
        self._layouts = layouts
        self._shards = shards
        self._store = LayoutStore(database)
        self._declaring = threading.Lock()
        self._has_declared = False
        self._last_setback: int | None = None

    @property
    def are_stored(self) -> bool:
        """Whether the declarations have been stored, or there are none to store."""
        return self._has_declared or not self._layouts.declared

    def invalidate_after_setback(self, timeline: Timeline | None) -> None:
        """Make ``declare`` store the streams again after a lossy failover (setback), which may have lost them."""
        setback = 0 if timeline is None else max(timeline.setbacks.values(), default=0)
        if self._last_setback is not None and setback > self._last_setback:
            self._has_declared = False
        self._last_setback = setback

    def declare(self) -> None:
        """Store this process's streams unless they're already stored. Thread-safe. Database errors propagate."""
        with self._declaring:
            if self.are_stored:
                return
            declared = self._layouts.declared
            known = self._store.shards()
            differing = [name for name in declared if known.get(name) != declared[name].shards]
            processes = self._live_processes() if differing else []
            self._store.declare(declared.values())
            DurableStore(self._database).declare(declared.values())
            for name in differing:
                if name in known and not any(self._declares_other_count(each, name) for each in processes):
                    self._change_if_unused(name, known[name], declared[name].shards)
            self._has_declared = True

    def _live_processes(self) -> list[Instance]:
        everybody = InstanceStore(self._database).all()
        return [each for each in everybody if not each.is_silent(self._settings.heartbeat_interval)]

    def _declares_other_count(self, process: Instance, name: str) -> bool:
        wanted = self._layouts.declared[name].shards
        return process.heartbeat.declared.streams.get(name, wanted) != wanted

    def _change_if_unused(self, name: str, old: int, new: int) -> None:
        """Adopt the declared shard count if the stream has never had an event, since there is nothing to reshard."""
        keys, shards = stream_keys(self._settings.key_prefix, name, old), ShardMover(self._redis)
        with suppress(BrokerError):
            if name in self._store.resharded() or any(view.last_id != "0-0" for view in shards.inspect(keys).values()):
                return
            if not self._store.has_sent(keys) and self._store.set_shard_count(name, old, new):
                _log.warning(
                    "changed a stream's number of shards as declared; the stream has never had an event, so it needs"
                    " no resharding",
                    extra={"stream": name, "shards": new},
                )
                for key in keys:
                    shards.fence(key)
                self._shards.cache_count(name, new)
