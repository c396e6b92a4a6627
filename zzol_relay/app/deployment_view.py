"""Caches the deployment's state in a process: its pauses, the shard count of each stream, and its servers.

A reshard pauses the stream and then begins new epochs in Redis. A process uses an epoch only if it has read the pauses
and shard counts after that epoch. So Redis rejects the recorded events of a process that has missed the reshard,
however long it was frozen, and whatever Redis has lost meanwhile.

Before it uses an epoch, it also writes the time of the database's last lossy failover (setback) to the shard, because
an older copy of Redis lacks it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app.declarations import Declarations
from zzol_relay.app.shard_counts import ShardCounts
from zzol_relay.base.context import ProcessContext
from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.deployment.pauses import KnownPauses
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat, RedisRole
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.deployment.sql.pauses import PauseStore
from zzol_relay.base.effective_settings.sync import SettingsSync
from zzol_relay.base.errors import BrokerUnavailableError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.part import Part
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.base.reporting.masking import mask_value
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.recovery.failover.other_prefixes import prefix_of
from zzol_relay.recovery.failover.own_databases import OwnDatabases
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.sql.store import DatabaseState
from zzol_relay.recovery.failover.timeline import Identity, Timeline
from zzol_relay.recovery.moves.current_redis import CurrentRedis

_log = get_logger("zzol_relay")


class DeploymentListener(Protocol):
    """What the process does when its deployment changes."""

    def on_resume(self) -> None:
        """A pause has ended."""

    def on_deployment_change(self) -> None:
        """A stream's number of shards or the database is new. Also called after each refresh during a reshard."""

    def on_redis_role(self, role: RedisRole) -> None:
        """This process's Redis has become the current one, or is no longer."""

    def before_redis_move(self) -> None:
        """Write the heartbeat: this process is about to make its Redis the current one."""


class DeploymentView(Part):
    """Refreshes its parts in the right order, and tells ``publisher`` which epochs it may use."""

    def __init__(
        self, context: ProcessContext, redis: Servers, listener: DeploymentListener, *, process_name: str
    ) -> None:
        database = context.database
        settings = context.settings
        layouts = context.streams
        process_id = context.process_id
        self._on_change = listener.on_deployment_change
        self._pause_store = PauseStore(database)
        self._layout_store = LayoutStore(database)
        self._settings = settings
        self._layouts = layouts
        self._setback_shards = SetbackShards(redis, settings.sequence_ttl)
        self._reading = threading.Lock()
        self.pauses = KnownPauses(listener.on_resume)
        self.shards = ShardCounts(redis, settings, layouts, self._on_change)
        self.declarations = Declarations(database, redis, settings, layouts, self.shards)
        self.databases = OwnDatabases(database, redis, settings, process_id.hex(), self._follow_database)
        self.current_redis = CurrentRedis(
            database,
            redis,
            settings,
            is_worker=context.is_worker,
            beat=listener.before_redis_move,
            on_change=listener.on_redis_role,
        )
        self.settings_sync = SettingsSync(
            database, redis, settings, layouts, process_id=process_id, process_name=process_name
        )
        self.publisher = OutboxPublisher(
            settings,
            layouts.values(),
            context.observe,
            self._catch_up,
            effective_settings=lambda: database.effective_settings,
        )

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        streams = {stream.name: stream.shards for stream in self._layouts.declared.values()}
        return replace(
            heartbeat,
            declared=replace(heartbeat.declared, streams=streams, on_dead_letter=self._settings.on_dead_letter),
            respects_pauses=True,
            follows_layouts=True,
            layouts=self._layouts.shards(),
            redis_url=mask_value(self._settings.redis_url),
        )

    def refresh(self) -> None:
        """Reload the deployment's state. Raises the database's errors."""
        epochs = self.publisher.latest_epochs()
        with self._reading:
            # First, because the poller takes the pauses as a sign that it knows its deployment.
            self.settings_sync.read_if_stale()
            started = time.monotonic()
            pauses = self._pause_store.all()
            was_declared = self.declarations.are_stored
            state = self._read_servers(with_shards=True)
            shards = state.shards
            self._layouts.durable = state.durable
            if not (was_declared and self.declarations.are_stored):
                # The heartbeat tries again, and reports the error.
                with suppress(SQLAlchemyError, SchemaError):
                    self.declarations.declare()
                shards = self._layout_store.shards()
            # Read after the pauses, and used before them: when a reshard lifts its pause, its number is known.
            self.shards.follow(shards, pauses, started)
            self.pauses.replace(pauses)
        self._use(epochs, state.timeline.value)
        if self.pauses.resharding():
            self._on_change()

    def refresh_settings(self) -> None:
        self.settings_sync.read()

    def identify_redis(self, *, always: bool = False) -> None:
        """Find out whether this Redis is the current one, unless that is known. Raises the database's errors."""
        current = self.current_redis
        is_known = current.id and current.role is RedisRole.CURRENT
        if is_known and not always:
            return
        if current.identify(self._read_servers(with_shards=False)):
            # Otherwise Redis would refuse the first events for their epoch.
            with suppress(BrokerUnavailableError):
                self.publisher.learn()

    def learn(self) -> None:
        """Read all that publishing has to know. Raises ``BrokerUnavailableError``, but no errors of the database."""
        has_database = self._catch_up()
        if not has_database:
            self.shards.follow_redis_cache()
        self.publisher.learn(catch_up=has_database)

    def update_redis_cache(self) -> None:
        """Cache the shard counts in Redis, for processes that cannot reach the database."""
        self.shards.update_redis_cache(self.publisher.epochs())

    def _use(self, epochs: Mapping[str, str], timeline: Timeline | None) -> None:
        """Let the publisher use these epochs.

        If Redis is unavailable, the next refresh retries. Until then, Redis rejects events with the old epoch.
        """
        new = [key for key, epoch in epochs.items() if epoch != self.publisher.epoch(key)]
        with suppress(BrokerUnavailableError):
            self._record_setbacks(new, timeline)
            self.publisher.use(epochs)

    def _record_setbacks(self, stream_keys: Iterable[str], timeline: Timeline | None) -> None:
        """Write the time of each stream's last lossy failover to these shards.

        A shard in a new epoch may be a copy from before a lossy failover, and then has the undone sequences again.

        For example, its channel ends with the undone 4, and lacks the new 4. Without that time, it accepts the new 5 at
        once, and the repair sends the new 4 after it. The worker writes the time too, but only in its next round.

        This queries Redis only for streams that have had a lossy failover recently. Raises ``BrokerUnavailableError``.
        """
        if timeline is None:
            return
        streams = {key: logical_stream(key) for key in stream_keys if prefix_of(key) == self._settings.key_prefix}
        setbacks = {key: timeline.setbacks[name] for key, name in streams.items() if name in timeline.setbacks}
        self._setback_shards.open(setbacks)

    def _catch_up(self) -> bool:
        try:
            self.refresh()
        except Exception as error:
            log_failure(_log, "could not read the pauses and the numbers of shards from the database", error)
            return False
        return True

    def _read_servers(self, *, with_shards: bool) -> DatabaseState:
        state = self.databases.read(with_shards=with_shards)
        self.current_redis.follow(state.redis.value)
        self.declarations.follow(state.timeline.value)
        return state

    def _follow_database(self, database: Identity) -> None:
        if self.publisher.origin:
            self.current_redis.await_heartbeats()
            self._on_change()
        self.publisher.origin = database.origin
