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
"""The processes with the newest heartbeats are read, up to this many."""


def heartbeat_timeout(heartbeat_interval: float) -> float:
    """Seconds without a heartbeat after which a process has probably died."""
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
        """Whether it has sent no heartbeat for so long that it has probably died.

        ``heartbeat_interval`` counts only for a process that does not report its own.
        """
        own = self.counters.get("interval")
        return self.beat_age > heartbeat_timeout(own if isinstance(own, int | float) and own else heartbeat_interval)

    @property
    def heartbeat(self) -> Heartbeat:
        """What ``counters`` has beside the counts."""
        return Heartbeat.read(self.counters)

    @property
    def redis_standing(self) -> str:
        """Whether its Redis is the deployment's ``current`` one, the ``next`` one in a move, or ``retired``."""
        return self.heartbeat.redis_standing.value

    def reported(self, *path: str) -> dict[str, Any]:
        """The dictionary at this path in ``counters``. Empty if there is none: other releases may report otherwise."""
        found = self.counters
        for name in path:
            found = found[name] if isinstance(found.get(name), dict) else {}
        return found

    def declares(self, what: str) -> dict[str, Any]:
        """Its ``"streams"`` with the number of their shards, or its ``"consumers"`` with their policies."""
        return self.reported("declared", what)

    @property
    def failing(self) -> dict[str, Failing]:
        """By consumer, the event that failed most often in this process."""
        return dict(self.heartbeat.failing)


class InstanceStore:
    """Reads and writes ``relay_instance``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.instance
        self._forget_at = 0.0

    def beat(self, instance: bytes, name: str, version: str, role: str, circuit: str, counters: dict[str, Any]) -> None:
        """Write this process's heartbeat. Now and then, delete those of processes that have been silent for a day."""
        t = self._t
        values = {
            "instance_id": instance, "name": name[:64], "version": version, "role": role, "circuit": circuit,
            "counters": orjson.dumps(counters), "beat_at": utc_now(),
        }  # fmt: skip
        silent = t.c.beat_at <= from_now(-_HEARTBEAT_TTL_SECONDS)
        forgets = time.monotonic() >= self._forget_at

        def work(connection: Connection) -> None:
            if not connection.execute(update(t).where(t.c.instance_id == instance).values(values)).rowcount:
                # If another thread of this process has inserted the row meanwhile, it is as fresh as ours.
                with contextlib.suppress(IntegrityError):
                    connection.execute(t.insert().values(started_at=utc_now(), **values))
            if not forgets:
                return
            # By primary key: a search by age would lock the rows of all processes.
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
        """Every process with a heartbeat, the latest first."""
        return _instances(self._db.read("instances", _all(self._db.tables)))


def read_instances(connection: Connection, tables: Tables, max_age: float | None = None) -> list[Instance]:
    """Read the heartbeats of all processes, or those of the last ``max_age`` seconds, in the caller's transaction."""
    chosen = _all(tables)
    if max_age is not None:
        chosen = chosen.where(chosen.selected_columns.beat_age <= max_age)
    return _instances(connection.execute(chosen))


def _all(tables: Tables) -> Select[Any]:
    c = tables.instance.c
    # A heartbeat from the future was written before the clock was set back, and is no sign of life.
    age = func.abs(seconds_since(c.beat_at)).label("beat_age")
    chosen = select(c.name, c.version, c.role, c.circuit, c.counters, c.started_at, age)
    return chosen.order_by(c.beat_at.desc()).limit(MAX_INSTANCES)


def _instances(rows: Iterable[Row[Any]]) -> list[Instance]:
    return [
        Instance(r.name, r.version, r.role, r.circuit, orjson.loads(r.counters), r.started_at, float(r.beat_age))
        for r in rows
    ]
