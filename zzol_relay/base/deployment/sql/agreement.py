"""Reads what the processes name, from their heartbeats. Reads and writes the stored values, a row of ``relay_duty``."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple

import msgspec
import orjson
from sqlalchemy import CompoundSelect, Connection, Select, func, literal, null, select, union_all, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.agreement import Agreement, Claim, Value, Values, key_of
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.deployment.sql.instances import longest_silence
from zzol_relay.base.deployment.sql.layouts import StreamLayout
from zzol_relay.base.settings import DEFAULT_STREAM_RETENTION, Settings

_ROW = "settings"
_LONG_DEAD = 3600.0
"""Seconds. The heartbeats of processes that have been silent for longer are not read."""
_COLUMNS = ("id", "age", "run", "name", *StreamLayout._fields, "progress")


class Reading(NamedTuple):
    """``version`` is that of the stored values, and None if there are none. ``processes`` are the running ones."""

    agreement: Agreement
    version: bytes | None
    layouts: Mapping[str, StreamLayout]
    processes: frozenset[bytes]


class _Known(NamedTuple):
    """Its heartbeat is read only once. Only a hub that starts later adds to it: see ``forget``."""

    name: str
    values: Values
    interval: float
    is_guess: bool = False
    """It runs an earlier release. Another process may have written the values, so they are never stored."""


class AgreementStore:
    """One thread at a time may use it."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._interval = settings.heartbeat_interval
        self._known: dict[bytes, _Known] = {}
        self._running: dict[bytes, _Known] = {}
        self._missed: dict[bytes, tuple[_Known, float]] = {}
        """Each with the ``time.monotonic()`` until which it still counts."""
        self._all = _all(database.tables)

    def read(self, own: tuple[bytes, Claim] | None = None) -> Reading:
        """``own`` is the id and the claim of this process, whose heartbeat may not be written yet."""
        return self._db.run_singly("settings", lambda connection: self.read_on(connection, own))

    def read_on(self, connection: Connection, own: tuple[bytes, Claim] | None = None) -> Reading:
        """As ``read``, in the caller's transaction."""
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
            self._known[own[0]] = _Known(own[1].process, own[1].values, self._interval)
            times[own[0]] = (0.0, times.get(own[0], (0.0, 0.0))[1])
        self._learn(connection, times.keys() - self._known.keys(), layouts)
        running = {id_: each for id_, each in self._known.items() if times[id_][0] <= longest_silence(each.interval)}
        self._note_missed(running)
        agreement = Agreement(
            running=[
                Claim(each.name, each.values, 0.0 if each.is_guess else times[id_][1]) for id_, each in running.items()
            ],
            missed=[Claim(each.name, each.values) for each, _ in self._missed.values()],
            stored=_decoded(progress),
        )
        return Reading(agreement, version, layouts, frozenset(running))

    def forget(self) -> None:
        """Let the next reading look at all heartbeats again."""
        self._known = {}

    def store(self, reading: Reading, values: Values) -> bool:
        """Add these values to the stored ones. False if another process has stored some since ``reading``."""
        t = self._db.tables.lease
        row = {
            "holder": secrets.token_bytes(16),
            "progress": orjson.dumps({"values": {**reading.agreement.stored, **values}}),
            "last_run_at": utc_now(),
        }
        statement: Any = update(t).where(t.c.name == _ROW, t.c.holder == reading.version).values(row)
        if reading.version is None:
            statement = t.insert().values(name=_ROW, **row)
        try:
            return self._db.run_singly("settings", lambda connection: connection.execute(statement).rowcount == 1)
        except IntegrityError:
            return False

    def _learn(self, connection: Connection, ids: set[bytes], layouts: Mapping[str, StreamLayout]) -> None:
        if not ids:
            return
        c = self._db.tables.instance.c
        for id_, name, counters in connection.execute(
            select(c.instance_id, c.name, c.counters).where(c.instance_id.in_(sorted(ids)))
        ):
            heartbeat = Heartbeat.read(orjson.loads(counters))
            values = _of_earlier_release(heartbeat, layouts) if heartbeat.named is None else heartbeat.named
            self._known[bytes(id_)] = _Known(
                name, values, heartbeat.interval or self._interval, heartbeat.named is None
            )

    def _note_missed(self, running: dict[bytes, _Known]) -> None:
        """A failover may have lost the row of a process. After an outage of the database, all of them look silent."""
        now = time.monotonic()
        for id_ in self._running.keys() - running.keys():
            process = self._running[id_]
            has_row = id_ in self._known
            patience = longest_silence(process.interval) if has_row else 2 * process.interval
            self._missed[id_] = (process, now + patience)
        self._missed = {id_: each for id_, each in self._missed.items() if id_ not in running and each[1] > now}
        self._running = running


def read_agreement(database: Database, settings: Settings) -> Agreement:
    """For tools that run once. A started relay keeps ``database.agreement`` up to date."""
    return AgreementStore(database, settings).read().agreement


def read_stored(database: Database) -> Values:
    """Only the stored values, for a tool that has read the heartbeats itself."""
    duty = database.tables.lease.c
    row = select(duty.progress).where(duty.name == _ROW)
    return _decoded(database.run("settings", lambda connection: connection.execute(row).scalar()))


def on_dead_letter_in(connection: Connection, database: Database, settings: Settings) -> Literal["skip", "block"]:
    """What holds now, for a tool that is in a transaction."""
    return AgreementStore(database, settings).read_on(connection).agreement.on_dead_letter(settings)


def _all(tables: Tables) -> CompoundSelect[Any]:
    """The processes, the streams and the stored values. It is one statement, because each heartbeat asks it."""
    process = tables.instance.c
    layout = tables.layout.c
    duty = tables.lease.c

    def rows(kind: str, **columns: Any) -> Select[Any]:
        return select(literal(kind).label("kind"), *(columns.get(name, null()).label(name) for name in _COLUMNS))

    # A heartbeat from the future was written before the clock was set back, and is no sign of life.
    age = func.abs(seconds_since(process.beat_at))
    processes = rows("process", id=process.instance_id, age=age, run=seconds_since(process.started_at))
    streams = rows("stream", **{name: layout[name] for name in ("name", *StreamLayout._fields)})
    stored = rows("stored", id=duty.holder, progress=duty.progress).where(duty.name == _ROW)
    return union_all(processes.where(age <= _LONG_DEAD), streams, stored)


def _of_earlier_release(heartbeat: Heartbeat, layouts: Mapping[str, StreamLayout]) -> Values:
    """It has written its streams' values into ``relay_stream`` at its start. A default counts as left out."""
    values: dict[str, Value] = {}
    if heartbeat.declared.on_dead_letter == "block":
        values["on_dead_letter"] = "block"
    for stream in heartbeat.declared.streams.keys() & layouts.keys():
        layout = layouts[stream]
        values[key_of(stream, "groups")] = layout.has_groups
        if layout.retention_ms != DEFAULT_STREAM_RETENTION * 1000:
            values[key_of(stream, "retention")] = layout.retention_ms / 1000
    return values


def _decoded(progress: bytes | None) -> dict[str, Any]:
    """A row that cannot be read counts as empty, and is written anew."""
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(bytes(progress or b""), type=_Stored).values
    return {}


class _Stored(msgspec.Struct):
    """Other releases read this too, so keys that this one does not know are kept."""

    values: dict[str, Any] = {}
