"""Read each process's explicit settings from its heartbeat, and read and write the stored and pending values.

``relay_duty`` has one row for the stored values and one for the pending values. The ages of pending values are relative
to their row's ``last_run_at``.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import msgspec
import orjson
from sqlalchemy import CompoundSelect, Connection, Executable, Select, func, literal, null, select, union_all, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.deployment.sql.instances import heartbeat_timeout
from zzol_relay.base.deployment.sql.layouts import StreamLayout
from zzol_relay.base.effective_settings.rules import (
    EffectiveSettings,
    Pending,
    ProcessSettings,
    Values,
    encoded_names,
    key_of,
    names_key,
)
from zzol_relay.base.errors import RelayError

_ROW = "settings"
_PENDING_ROW = "pending-settings"
SETTINGS_ROWS = (_ROW, _PENDING_ROW)
_MAX_HEARTBEAT_AGE_SECONDS = 3600.0
"""Heartbeats older than this are ignored."""
_COLUMNS = ("id", "age", "run", "name", *StreamLayout._fields, "progress")


class SettingsReading(NamedTuple):
    """The result of reading the settings from the database.

    ``version`` and ``pending_version`` are optimistic locking tokens for the rows of stored and pending values, or None
    if the row doesn't exist. ``processes`` holds the IDs of the running processes. ``consumed_streams`` holds the
    streams for which another running or recently departed process declares a consumer.
    """

    effective_settings: EffectiveSettings
    version: bytes | None
    layouts: Mapping[str, StreamLayout]
    processes: frozenset[bytes]
    pending_version: bytes | None
    consumed_streams: frozenset[str]


class _CachedProcess(NamedTuple):
    """A process's cached settings. They change only if the process later starts a hub (see ``clear_cache``)."""

    name: str
    values: Values
    interval: float
    consumed_streams: frozenset[str] = frozenset()

    def reported(self, age: float, seconds: float) -> ProcessSettings:
        return ProcessSettings(self.name, self.values, seconds, age)


class SettingsStore:
    """Reads and writes the deployment's settings. Not thread-safe."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._interval = settings.heartbeat_interval
        self._known: dict[bytes, _CachedProcess] = {}
        self._running: dict[bytes, _CachedProcess] = {}
        self._departed: dict[bytes, tuple[_CachedProcess, float]] = {}
        """Processes that have disappeared, each with the monotonic time at which its grace period ends."""
        self._all = _all(database.tables)

    def read(self, own: tuple[bytes, ProcessSettings] | None = None) -> SettingsReading:
        """Read the settings. ``own`` supplies this process's ID and values, since it may have no heartbeat yet."""
        return self._db.run_autocommit("settings", lambda connection: self.read_on(connection, own))

    def read_on(self, connection: Connection, own: tuple[bytes, ProcessSettings] | None = None) -> SettingsReading:
        """Read the settings as ``read`` does, but in the caller's transaction."""
        rows = connection.execute(self._all).all()
        times = {bytes(row.id): (float(row.age), float(row.run)) for row in rows if row.kind == "process"}
        layouts = {
            row.name: StreamLayout(int(row.shards), int(row.retention_ms), bool(row.has_groups))
            for row in rows
            if row.kind == "stream"
        }
        version, progress = next(((row.id, row.progress) for row in rows if row.kind == "stored"), (None, None))
        self._known = {id_: each for id_, each in self._known.items() if id_ in times}
        if own is not None:
            self._known[own[0]] = _CachedProcess(own[1].process, own[1].values, self._interval)
            times[own[0]] = (0.0, times.get(own[0], (0.0, 0.0))[1])
        self._cache_heartbeats(connection, times.keys() - self._known.keys())
        running = {id_: each for id_, each in self._known.items() if times[id_][0] <= heartbeat_timeout(each.interval)}
        self._record_departed(running)
        pending = next((row for row in rows if row.kind == "pending"), None)
        effective_settings = EffectiveSettings(
            running=[each.reported(*times[id_]) for id_, each in running.items()],
            departed=[ProcessSettings(each.name, each.values) for each, _ in self._departed.values()],
            stored=_decoded(progress),
            pending=() if pending is None else _decoded_pending(pending.progress, float(pending.age or 0)),
        )
        recent = [*running.values(), *(each for each, _ in self._departed.values())]
        consumed = frozenset(stream for each in recent for stream in each.consumed_streams)
        return SettingsReading(
            effective_settings, version, layouts, frozenset(running), None if pending is None else pending.id, consumed
        )

    def clear_cache(self) -> None:
        """Clear the cache, so that the next read decodes all heartbeats again."""
        self._known = {}

    def store(self, reading: SettingsReading, values: Values) -> bool:
        """Merge ``values`` into the stored values. Return False if those have changed since ``reading``."""
        return self._write(_ROW, reading.version, {"values": {**reading.effective_settings.stored, **values}})

    def store_pending(self, reading: SettingsReading, pending: Sequence[Pending]) -> bool:
        """Replace the pending values. Return False if they have changed since ``reading``."""
        return self._write(_PENDING_ROW, reading.pending_version, {"pending": msgspec.to_builtins(pending)})

    def forget_per_user(self, stream: str, actor: str) -> list[str]:
        """Delete the stored names of a stream's ``per_user`` field that no running process uses, and return them.

        Raise ``RelayError`` if there are names, but all are in use. The change is recorded in the audit log.
        """
        key = key_of(stream, "per_user")

        def work(connection: Connection) -> list[str]:
            reading = self.read_on(connection)
            effective_settings = reading.effective_settings
            names = effective_settings.stored_private_fields(stream)
            if not names:
                return []
            unused = sorted(names - effective_settings.private_fields_in_use(stream))
            if not unused:
                processes = sorted(each.process for each in effective_settings.running if key in each.values)
                raise RelayError(
                    f"these processes still have the rule per_user for {stream}, and would store it again:"
                    f" {', '.join(processes)}; restart them without the rule first"
                )
            values = dict(effective_settings.stored)
            if values.get(key) in unused:
                del values[key]
            values.pop(names_key(stream), None)
            if kept := names.difference(unused):
                values[names_key(stream)] = encoded_names(kept)
            if not connection.execute(self._replacement(_ROW, reading.version, {"values": values})).rowcount:
                raise RelayError("a process has just changed the stored settings; run the command again")
            detail = {"stream": stream, "per_user": ", ".join(unused)}
            write_audit(connection, self._db.tables, actor=actor, action="forget-per-user", affected=1, detail=detail)
            return unused

        return self._db.run("settings", work)

    def _replacement(self, name: str, version: bytes | None, content: object) -> Executable:
        """Build a statement that writes the row only if its version is still ``version``."""
        t = self._db.tables.lease
        row = {"holder": secrets.token_bytes(16), "progress": orjson.dumps(content), "last_run_at": utc_now()}
        if version is None:
            return t.insert().values(name=name, **row)
        return update(t).where(t.c.name == name, t.c.holder == version).values(row)

    def _write(self, name: str, version: bytes | None, content: object) -> bool:
        statement = self._replacement(name, version, content)
        try:
            return self._db.run_autocommit("settings", lambda connection: connection.execute(statement).rowcount == 1)
        except IntegrityError:
            return False

    def _cache_heartbeats(self, connection: Connection, ids: set[bytes]) -> None:
        if not ids:
            return
        c = self._db.tables.instance.c
        for id_, name, counters in connection.execute(
            select(c.instance_id, c.name, c.counters).where(c.instance_id.in_(sorted(ids)))
        ):
            heartbeat = Heartbeat.read(orjson.loads(counters))
            consumed = frozenset(each.stream for each in heartbeat.declared.consumers.values())
            self._known[bytes(id_)] = _CachedProcess(
                name, heartbeat.named, heartbeat.interval or self._interval, consumed
            )

    def _record_departed(self, running: dict[bytes, _CachedProcess]) -> None:
        """Give processes that have disappeared a grace period, during which their settings still count.

        They may still be running: a failover can lose a heartbeat row, and all heartbeats look stale after a database
        outage.
        """
        now = time.monotonic()
        for id_ in self._running.keys() - running.keys():
            process = self._running[id_]
            has_row = id_ in self._known
            grace_period = heartbeat_timeout(process.interval) if has_row else 2 * process.interval
            self._departed[id_] = (process, now + grace_period)
        self._departed = {id_: each for id_, each in self._departed.items() if id_ not in running and each[1] > now}
        self._running = running


def read_effective_settings(database: Database, settings: Settings) -> EffectiveSettings:
    """Read the settings once, for tools. A started relay keeps ``database.effective_settings`` up to date."""
    return SettingsStore(database, settings).read().effective_settings


def read_stored(database: Database, settings: Settings) -> Values:
    """Return the stored values merged with the pending ones in effect, for reports that read heartbeats separately."""
    effective_settings = read_effective_settings(database, settings)
    values = dict(effective_settings.stored)
    for each in effective_settings.pending:
        if each.value == effective_settings.pending_value(each.key) and effective_settings.is_increase(
            each.key, each.value
        ):
            values[each.key] = each.value
    return values


def on_dead_letter_in(connection: Connection, database: Database, settings: Settings) -> Literal["skip", "block"]:
    """Read the effective ``on_dead_letter`` in the caller's transaction."""
    return SettingsStore(database, settings).read_on(connection).effective_settings.on_dead_letter(settings)


def _all(tables: Tables) -> CompoundSelect[Any]:
    """Build a query for processes, streams, and stored and pending values.

    It's a single statement because it runs with every heartbeat.
    """
    process = tables.instance.c
    layout = tables.layout.c
    lease_columns = tables.lease.c

    def rows(kind: str, **columns: Any) -> Select[Any]:
        return select(literal(kind).label("kind"), *(columns.get(name, null()).label(name) for name in _COLUMNS))

    # Use abs() so that a future timestamp, written before the clock was set back, isn't taken as a sign of life.
    age = func.abs(seconds_since(process.beat_at))
    processes = rows("process", id=process.instance_id, age=age, run=seconds_since(process.started_at))
    streams = rows("stream", **{name: layout[name] for name in ("name", *StreamLayout._fields)})
    stored = rows("stored", id=lease_columns.holder, progress=lease_columns.progress).where(lease_columns.name == _ROW)
    pending = rows(
        "pending",
        id=lease_columns.holder,
        age=func.abs(seconds_since(lease_columns.last_run_at)),
        progress=lease_columns.progress,
    )
    return union_all(
        processes.where(age <= _MAX_HEARTBEAT_AGE_SECONDS),
        streams,
        stored,
        pending.where(lease_columns.name == _PENDING_ROW),
    )


def _decoded(progress: bytes | None) -> dict[str, Any]:
    """Decode the stored values. An unreadable row is treated as empty, and the next write replaces it."""
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(bytes(progress or b""), type=_Stored).values
    return {}


def _decoded_pending(progress: bytes | None, row_age: float) -> tuple[Pending, ...]:
    """Decode the unexpired pending values and bring their ages up to date. An unreadable row is treated as empty."""
    with suppress(msgspec.MsgspecError):
        written = msgspec.json.decode(bytes(progress or b""), type=_PendingRow).pending
        aged = (msgspec.structs.replace(each, age=each.age + row_age) for each in written)
        return tuple(each for each in aged if not each.is_expired)
    return ()


class _PendingRow(msgspec.Struct):
    pending: list[Pending] = []


class _Stored(msgspec.Struct):
    """The row of stored values. Unknown setting keys are preserved, because other releases share this row."""

    values: dict[str, Any] = {}
