"""The heartbeats of all processes that run the relay."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import Connection, Row, Select, delete, func, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, seconds_since, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.heartbeat import Failing, Heartbeat

_HEARTBEAT_TTL_SECONDS = 24 * 3600.0
_PRUNE_INTERVAL_SECONDS = 600.0

MAX_INSTANCES = 1000
"""Maximum number of heartbeats to read, starting with the newest."""


def heartbeat_timeout(heartbeat_interval: float) -> float:
    """Return how many seconds a process can go without a heartbeat before it's presumed dead."""
    return max(30.0, 6 * heartbeat_interval)


@dataclasses.dataclass(frozen=True, slots=True)
class Instance:
    """A process that runs the relay, as of its last heartbeat ``beat_age`` seconds ago."""

    name: str
    version: str
    role: str
    circuit: str
    counters: dict[str, Any]
    started_at: datetime
    beat_age: float

    def is_silent(self, heartbeat_interval: float) -> bool:
        """Return whether the last heartbeat is so old that the process has probably died.

        ``heartbeat_interval`` is used only if the process doesn't report its own interval.
        """
        own = self.counters.get("interval")
        return self.beat_age > heartbeat_timeout(own if isinstance(own, int | float) and own else heartbeat_interval)

    @property
    def heartbeat(self) -> Heartbeat:
        """The process's status report, decoded from ``counters``."""
        return Heartbeat.read(self.counters)

    @property
    def redis_standing(self) -> str:
        """The role of the process's Redis server: ``current``, ``next`` (the target of a move) or ``retired``."""
        return self.heartbeat.redis_standing.value

    def reported(self, *path: str) -> dict[str, Any]:
        """Return the nested dict at ``path`` in ``counters``.

        Return an empty dict if there is none, since other releases may use a different structure.
        """
        found = self.counters
        for name in path:
            found = found[name] if isinstance(found.get(name), dict) else {}
        return found

    def declares(self, what: str) -> dict[str, Any]:
        """Return the declared ``"streams"`` with their shard counts, or ``"consumers"`` with their policies."""
        return self.reported("declared", what)

    @property
    def failing(self) -> dict[str, Failing]:
        """For each consumer, the event that has failed most often in this process."""
        return dict(self.heartbeat.failing)


class InstanceStore:
    """Reads and writes ``relay_instance``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.instance
        self._forget_at = 0.0

    def beat(self, instance: bytes, name: str, version: str, role: str, circuit: str, counters: dict[str, Any]) -> None:
        """Write this process's heartbeat, and periodically delete heartbeats that are more than a day old."""
        t = self._t
        values = {
            "instance_id": instance, "name": name[:64], "version": version, "role": role, "circuit": circuit,
            "counters": orjson.dumps(counters), "beat_at": utc_now(),
        }  # fmt: skip
        silent = t.c.beat_at <= from_now(-_HEARTBEAT_TTL_SECONDS)
        forgets = time.monotonic() >= self._forget_at

        def work(connection: Connection) -> None:
            if not connection.execute(update(t).where(t.c.instance_id == instance).values(values)).rowcount:
                # Ignore a duplicate: if another thread in this process just inserted the row, it's as fresh as ours.
                with contextlib.suppress(IntegrityError):
                    connection.execute(t.insert().values(started_at=utc_now(), **values))
            if not forgets:
                return
            # Delete by primary key, because deleting by age alone would lock every process's row.
            for gone in connection.execute(select(t.c.instance_id).where(silent)).scalars().all():
                connection.execute(delete(t).where(t.c.instance_id == gone, silent))

        self._db.run_autocommit("beat", work)
        if forgets:
            self._forget_at = time.monotonic() + _PRUNE_INTERVAL_SECONDS

    def leave(self, instance: bytes) -> None:
        """Delete this process's heartbeat when it stops."""
        ours = delete(self._t).where(self._t.c.instance_id == instance)
        self._db.run("leave", lambda connection: connection.execute(ours))

    def all(self) -> list[Instance]:
        """Return the processes that have a heartbeat, most recent first."""
        return _instances(self._db.read("instances", _all(self._db.tables)))


def read_instances(connection: Connection, tables: Tables) -> list[Instance]:
    """Read heartbeats in the caller's transaction."""
    return _instances(connection.execute(_all(tables)))


def _all(tables: Tables) -> Select[Any]:
    c = tables.instance.c
    # Use abs() so that a future timestamp, written before the clock was set back, isn't taken as a sign of life.
    age = func.abs(seconds_since(c.beat_at)).label("beat_age")
    chosen = select(c.name, c.version, c.role, c.circuit, c.counters, c.started_at, age)
    return chosen.order_by(c.beat_at.desc()).limit(MAX_INSTANCES)


def _instances(rows: Iterable[Row[Any]]) -> list[Instance]:
    return [
        Instance(r.name, r.version, r.role, r.circuit, orjson.loads(r.counters), r.started_at, float(r.beat_age))
        for r in rows
    ]
