"""Keep this process in sync with the deployment's effective settings, as resolved by ``rules.py``.

The values are distributed to three places:

- ``database.effective_settings`` is used by this process's poller, cleanup and consumers.
- ``relay_stream`` holds each stream's retention period, for the Redis data loss check and for older releases.
- Each shard's Redis hash holds the retention period for all publishers. A new connection can only raise this value,
  because its process may not know the deployment's settings. Only ``SettingsSync`` lowers it, right after reading the
  database.

Only a process that declares a stream can shorten its retention period or turn off ``groups``. If Redis has a longer
period than ``relay_stream``, a database restore may have undone an increase, so the longer period becomes pending.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.deployment.redis.trimming import ShardTrimming, TrimChange, set_trimming
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.deployment.sql.layouts import LayoutStore, StreamLayout
from zzol_relay.base.effective_settings.rules import (
    STORE_AFTER_SECONDS,
    EffectiveSettings,
    Pending,
    ProcessSettings,
    Trimming,
    Value,
    explicit_values,
    key_of,
    safest,
)
from zzol_relay.base.effective_settings.sql import SettingsReading, SettingsStore
from zzol_relay.base.log import get_logger
from zzol_relay.base.part import Part
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.keys import logical_stream, stream_keys

_log = get_logger("zzol_relay.settings")

_HEARTBEATS_PER_REDIS_WRITE = 6
"""Rewrite even unchanged retention periods this often, in case Redis was restored or has a new consumer group."""
_RENEW_SECONDS = 4.0
"""Minimum interval between renewals of a pending value. With default settings, every heartbeat renews it."""
_SLOW_RENEW_SECONDS = 60.0
"""The renewal interval after a pending value's first ten minutes, when gaps in uptime no longer matter."""
_LATE_WRITE_SECONDS = 60.0
"""For this long after shortening a retention period, treat its old value in Redis as a slow process's late write."""


class SettingsSync(Part):
    """Reads the effective settings, stores those that are due, and writes retention periods to Redis. Thread-safe."""

    def __init__(
        self,
        database: Database,
        redis: Servers,
        settings: Settings,
        layouts: KnownLayouts,
        *,
        process_id: bytes,
        process_name: str,
    ) -> None:
        self._database = database
        self._redis = redis
        self._settings = settings
        self._known_layouts = layouts
        self._declared = layouts.declared
        self._store = SettingsStore(database, settings)
        self._layouts = LayoutStore(database)
        self._explicit: dict[str, Value] = explicit_values(settings, layouts.declared.values())
        self._own = (process_id, ProcessSettings(process_name, self._explicit))
        self._hubs: dict[object, Mapping[str, str]] = {}
        self._unchecked: deque[Mapping[str, str]] = deque(maxlen=100)
        """The ``per_user`` rules of hubs that haven't been checked yet. Bounded in case the relay never starts."""
        self._lock = threading.RLock()
        self._read_at = -math.inf
        self._written_state: object = None
        self._next_write_at = 0.0
        self._reduced_state: object = None
        self._replaced: dict[str, tuple[int, float]] = {}
        """For each stream, the last ``trim_ms`` value that this process overwrote in the database, and when."""
        self.undeclared_groups: Mapping[str, float] = {}
        """Retention periods of the shards that have a consumer group, but no relay consumer in another process."""

    def report(self, heartbeat: Heartbeat) -> Heartbeat:
        per_user: dict[str, list[str]] = {}
        for fields in self._hubs.copy().values():
            for stream, field in fields.items():
                per_user[stream] = sorted({field, *per_user.get(stream, ())})
        return replace(heartbeat, named=self._explicit, per_user=per_user, interval=self._settings.heartbeat_interval)

    def add_hub(self, hub: object, per_user: Mapping[str, str]) -> bool:
        """Register a hub, whose ``per_user`` rules will be checked by the next ``sync``. This never blocks.

        ``per_user`` maps each stream to the rule's field name, or to '' if it has no rule. Return True if the check is
        urgent, which is when the hub or the deployment has a rule for one of these streams.
        """
        # Don't report streams without a rule, so that this hub can't erase a stored field name.
        named = {key_of(stream, "per_user"): field for stream, field in per_user.items() if field}
        process_id, reported = self._own
        self._explicit = {**self._explicit, **named}
        self._own = (process_id, reported._replace(values=self._explicit))
        self._hubs[hub] = per_user
        self._unchecked.append(per_user)
        return bool(named) or any(_per_user_in(self._database.effective_settings, stream) for stream in per_user)

    def remove_hub(self, hub: object) -> None:
        self._hubs.pop(hub, None)

    def read(self) -> SettingsReading:
        """Refresh ``database.effective_settings``. Database errors propagate and leave the old values in place."""
        with self._lock:
            started = time.monotonic()
            if self._unchecked or (self._hubs and self._may_have_unstored_rules()):
                self._store.clear_cache()
            reading = self._store.read(self._own)
            self._database.effective_settings = reading.effective_settings
            self._read_at = started
            self._known_layouts.has_read_settings = True
            return reading

    def _may_have_unstored_rules(self) -> bool:
        """Return whether another process is so new that it wouldn't store the rules of a hub that it has started."""
        own_values = self._own[1].values
        others = [each for each in self._database.effective_settings.running if each.values is not own_values]
        return any(each.seconds < STORE_AFTER_SECONDS for each in others)

    def read_if_stale(self) -> None:
        """Refresh the settings if they're stale, as when the heartbeat isn't running or hasn't succeeded yet."""
        if time.monotonic() - self._read_at > 2 * self._settings.heartbeat_interval:
            self.read()

    def sync(self, *, with_redis: bool) -> None:
        """Read the settings, store those that are due, and update the streams. Database and Redis errors propagate."""
        with self._lock:
            reading = self._read_with_hubs()
            due = reading.effective_settings.to_store()
            if due and self._store.store(reading, due):
                _log.info(
                    "stored settings in the database for the whole deployment",
                    extra={"settings": ", ".join(sorted(due))},
                )
            self._renew_pending(reading)
            self._reduce_history(reading)
            trimmings = self._write_layouts(reading)
        if with_redis:
            self._write_to_redis(reading, trimmings)

    def renew_at_shutdown(self) -> None:
        """Renew this process's pending increases one last time. Errors are only logged."""
        pending = self._database.effective_settings.renewed_pending()
        if not any(self._explicit.get(each.key) == each.value for each in pending):
            return
        try:
            reading = self.read()
            self._store.store_pending(reading, reading.effective_settings.renewed_pending())
        except Exception as error:
            log_failure(_log, "could not renew the pending settings", error)

    def _renew_pending(self, reading: SettingsReading) -> None:
        """Save the pending values if the database's copy is outdated.

        If another process wins the race to write them, our next heartbeat adds anything that it missed.
        """
        renewed = reading.effective_settings.renewed_pending()
        if _is_outdated(reading.effective_settings.pending, renewed):
            self._store.store_pending(reading, renewed)

    def _reduce_history(self, reading: SettingsReading) -> None:
        """Apply this process's shorter ``keep`` or its ``durable=False``, once the deployment has settled on it."""
        settled = {key for key, value in self._explicit.items() if reading.effective_settings.is_settled(key, value)}
        # Write again whenever a process has come or gone, because it may have raised the values.
        state = (settled, reading.processes)
        if state == self._reduced_state:
            return
        durable = DurableStore(self._database)
        for name, stream in self._declared.items():
            if stream.keep is not None and key_of(name, "keep") in settled:
                durable.shorten_keep(name, stream.keep)
            if stream.durable is False and key_of(name, "durable") in settled:
                durable.switch_off(name)
        self._reduced_state = state

    def _read_with_hubs(self) -> SettingsReading:
        """Read the settings and check the ``per_user`` rules of new hubs.

        Another process may have started a hub since we cached its heartbeat, so clear the cache before checking or
        storing a rule.
        """
        new_hubs = len(self._unchecked)
        reading = self.read()
        if any(key.endswith(".per_user") for key in reading.effective_settings.to_store()):
            self._store.clear_cache()
            reading = self.read()
        for _ in range(new_hubs):
            _check_per_user(self._unchecked.popleft(), reading.effective_settings)
        return reading

    def _write_layouts(self, reading: SettingsReading) -> dict[str, Trimming]:
        """Update ``relay_stream``. Return the trimming settings of the streams whose rows are now up to date."""
        written = {}
        for name, layout in reading.layouts.items():
            trimming = reading.effective_settings.trimming_of(name)
            if trimming is None:
                continue
            if name not in self._declared:
                # Never lower the values of a stream that we don't declare. The application may have raised them a few
                # minutes ago and be down now.
                retention = safest(key_of(name, "retention"), [trimming.retention, layout.retention_ms / 1000])
                trimming = Trimming(retention, trimming.groups or layout.has_groups)
            wanted = StreamLayout(layout.shards, trimming.retention_ms, trimming.groups)
            if wanted != layout:
                if not self._layouts.set_trimming(name, layout, wanted):
                    continue
                self._written_state = None
                self._replaced[name] = (layout.trim_ms, time.monotonic())
            written[name] = trimming
        return written

    def _write_to_redis(self, reading: SettingsReading, trimmings: Mapping[str, Trimming]) -> None:
        prefix = self._settings.key_prefix
        changes = {
            key: TrimChange(trimming.trim_ms, self._shortens_up_to_ms(reading, name))
            for name, trimming in trimmings.items()
            for key in stream_keys(prefix, name, reading.layouts[name].shards)
        }
        unconsumed = _retentions_without_consumers(reading, trimmings)
        # Also rewrite when a process starts or stops, because it may have written its own value to Redis.
        state = (changes, unconsumed, reading.processes)
        if state == self._written_state and time.monotonic() < self._next_write_at:
            return
        shards = set_trimming(self._redis, changes)
        self.undeclared_groups = {
            each.key: retention
            for each in shards
            if each.has_groups and (retention := unconsumed.get(logical_stream(each.key), each.trim_ms / 1000))
        }
        self._adopt_retentions([each for each in shards if each.trim_ms != changes[each.key].trim_ms])
        self._written_state = state
        self._next_write_at = time.monotonic() + _HEARTBEATS_PER_REDIS_WRITE * self._settings.heartbeat_interval

    def _shortens_up_to_ms(self, reading: SettingsReading, stream: str) -> int:
        """Return the longest retention period in Redis that this process may shorten, or 0 for no limit.

        Only an explicitly configured period can override a longer one that the database doesn't know about.
        """
        if stream in self._declared and reading.effective_settings.is_explicit(key_of(stream, "retention")):
            return 0
        known = [reading.layouts[stream].trim_ms]
        replaced, replaced_at = self._replaced.get(stream, (0, -math.inf))
        if time.monotonic() - replaced_at < _LATE_WRITE_SECONDS:
            known.append(replaced)
        return 0 if 0 in known else max(known)

    def _adopt_retentions(self, longer: Sequence[ShardTrimming]) -> None:
        """Record the longer retention periods found in Redis as pending increases.

        They expire after ten minutes unless a process sets them.
        """
        found = {(logical_stream(each.key), each.trim_ms / 1000) for each in longer}
        for stream, seconds in sorted(found):
            if stream not in self._declared:
                continue
            reading = self.read()
            adopted = Pending(key_of(stream, "retention"), seconds)
            pending = reading.effective_settings.renewed_pending()
            is_new = all((each.key, each.value) != (adopted.key, adopted.value) for each in pending)
            if is_new and self._store.store_pending(reading, [*pending, adopted]):
                _log.warning(
                    "a stream's retention period is longer in Redis than in the database; the longer period applies"
                    " for ten more minutes",
                    extra={
                        "stream": stream,
                        "seconds": seconds,
                        "fix": "to keep the longer period, set it as the stream's retention and start a process with"
                        " that setting within ten minutes; otherwise the shorter period applies",
                    },
                )


def _retentions_without_consumers(reading: SettingsReading, trimmings: Mapping[str, Trimming]) -> dict[str, float]:
    """Return the retention periods of the streams that have ``groups``, but no relay consumer in another process."""
    return {
        name: trimming.retention
        for name, trimming in trimmings.items()
        if trimming.groups and name not in reading.consumed_streams
    }


def _is_outdated(written: Sequence[Pending], renewed: Sequence[Pending]) -> bool:
    ages = {(each.key, each.value): each.age for each in written}
    if ages.keys() != {(each.key, each.value) for each in renewed}:
        return True
    for each in renewed:
        interval = _RENEW_SECONDS if each.seconds < STORE_AFTER_SECONDS else _SLOW_RENEW_SECONDS
        if ages[each.key, each.value] - each.age >= interval:
            return True
    return False


def _per_user_in(effective_settings: EffectiveSettings, stream: str) -> set[str]:
    """Return the stream's stored ``per_user`` field or, if there is none yet, all the names that are known."""
    key = key_of(stream, "per_user")
    if key in effective_settings.stored:
        return {str(effective_settings.stored[key])}
    return effective_settings.private_fields_in_use(stream) | effective_settings.stored_private_fields(stream)


def _check_per_user(per_user: Mapping[str, str], effective_settings: EffectiveSettings) -> None:
    for stream, field in per_user.items():
        others = _per_user_in(effective_settings, stream) - {field}
        if others:
            _log.warning(
                "this hub lacks the deployment's rule per_user, so it filters that field anyway; give it the rule, or"
                " see docs/clients/private-data.md to rename the field",
                extra={"stream": stream, "per_user": field, "deployment": ", ".join(sorted(others))},
            )
