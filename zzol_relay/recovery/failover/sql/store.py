"""Read the database's identity, and store the timeline and which Redis is current.

Both stored values are rows in ``relay_duty``, the table of leases and loop state.
"""

from __future__ import annotations

import dataclasses
import math
import re
import secrets
from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
from sqlalchemy import Connection, and_, bindparam, literal, literal_column, select, text, true, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, seconds_since, utc_now
from zzol_relay.base.database.identity import DEPLOYMENT
from zzol_relay.base.deployment.sql.durable_streams import durable_epochs, new_epoch
from zzol_relay.recovery.failover.timeline import Identity, Timeline, short_hash

T = TypeVar("T")

TIMELINE = "timeline"
_REDIS = "redis"
_POLLER = "poller"
_RESTORED = "database-restored"
_STARTED = "UUID_SHORT() >> 24"
"""The upper bits of UUID_SHORT() contain the server's start time, for which MySQL and MariaDB have no variable."""
_UPTIME = f"UNIX_TIMESTAMP() - CAST(({_STARTED}) & 4294967295 AS SIGNED)"
_SERVER_ID = "COALESCE(/*!80000 @@server_uuid, */ @@server_id)"
"""The server's ID as it appears in GTIDs. MariaDB ignores the versioned comment, and so uses ``server_id``."""


class NamedRedis(msgspec.Struct, frozen=True):
    """The current Redis and its predecessors' IDs. Other releases read this, so fields may only be added.

    ``moved_at`` is when the deployment moved to this Redis, on the database clock, or None if no move is recorded.
    """

    id: str
    address: str
    retired: tuple[str, ...] = ()
    moved_at: datetime | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Saved(Generic[T]):
    """A stored value with its version, for compare-and-swap.

    ``value`` is None if there is none yet. A write succeeds only while the row has this ``version``.
    """

    value: T | None
    version: bytes | None


@dataclasses.dataclass(frozen=True, slots=True)
class DatabaseState:
    """The database's identity and recovery state, read in one statement.

    ``identity.deployment`` is '' until a process has created the deployment ID.

    ``shards`` has each stream's shard count, and ``durable`` has the names of the durable streams. Both are empty if
    the state was read with ``with_shards=False``.
    """

    identity: Identity
    timeline: Saved[Timeline]
    redis: Saved[NamedRedis]
    shards: Mapping[str, int]
    durable: frozenset[str] = frozenset()


class Activity(NamedTuple):
    """The database server's uptime and the workers' recent activity. Durations are in seconds.

    ``without_worker`` is the time since the last move or since a worker last polled or deregistered, whichever is less.
    """

    uptime: float
    without_worker: float
    has_poller: bool


class TimelineStore:
    """Reads and writes the timeline and the current Redis. Each method is one short transaction."""

    def __init__(self, database: Database) -> None:
        self._db = database
        t = self._t = database.tables.lease
        url = database.url
        self._address = short_hash(url.host or "", str(url.port or 3306), str(url.query.get("unix_socket", "")))

        def cell(name: str, column: Any) -> Any:
            return select(column).where(t.c.name == name).scalar_subquery().label(f"{name}_{column.name}")

        server: dict[str, Any]
        if database.is_sqlite:
            server = {"server": literal(""), "started": literal(0), "id": literal(""), "name": literal(url.database)}
        else:
            server = {
                "server": literal_column("CONCAT(@@hostname, ':', @@port)"),
                "started": literal_column(f"({_STARTED})"),
                "id": literal_column(_SERVER_ID),
                "name": literal_column("DATABASE()"),
            }
        # Check the server as well as the version, because a failover since the read may have left the row unchanged.
        is_same_server = and_(server["server"] == bindparam("server"), server["started"] == bindparam("started"))
        # The label matches the ProxySQL rule that sends the relay's queries to the writer.
        self._is_same_server = select(is_same_server.label("zzol_is_same_server"))
        self._swap = update(t).where(t.c.name == bindparam("row"), t.c.holder == bindparam("version"), is_same_server)
        self._swap_with_time = self._swap.values(last_run_at=utc_now())
        self._state = select(
            *(value.label(name) for name, value in server.items()),
            cell(DEPLOYMENT, t.c.holder),
            *(cell(name, column) for name in (TIMELINE, _REDIS) for column in (t.c.holder, t.c.progress)),
        )
        # Use a single statement, because every process runs it every second. The outer join returns one row per stream,
        # or a single row if there are no streams.
        layout = database.tables.layout
        streams = select(literal_column("1").label("one")).subquery().outerjoin(layout, true())
        with_shards = self._state.add_columns(layout.c.name.label("stream"), layout.c.shards, layout.c.durable_epoch)
        self._state_with_shards = with_shards.select_from(streams)

    def read(self, *, with_shards: bool = True) -> DatabaseState:
        rows = self._db.read("timeline", self._state_with_shards if with_shards else self._state)
        row = rows[0]
        identity = Identity(
            deployment=bytes(row.deployment_holder or b"").hex(),
            server=row.server,
            started=int(row.started),
            server_id=str(row.id),
            tables=f"{self._t.schema or row.name}.{self._db.tables.prefix}",
            address=self._address,
        )
        return DatabaseState(
            identity=identity,
            timeline=_saved(Timeline, row.timeline_progress, row.timeline_holder),
            redis=_saved(NamedRedis, row.redis_progress, row.redis_holder),
            shards={each.stream: each.shards for each in rows if with_shards and each.stream is not None},
            durable=frozenset(each.stream for each in rows if with_shards and each.durable_epoch is not None),
        )

    def activity(self) -> Activity:
        c = self._t.c
        uptime = literal(None) if self._db.is_sqlite else literal_column(_UPTIME)
        chosen = select(uptime, seconds_since(c.last_run_at), c.lease_until > utc_now())
        rows = self._db.read("timeline", chosen.where(c.name.in_((_POLLER, _REDIS))))
        # Use abs() because a timestamp can be in the future if the clock was set back.
        return Activity(
            uptime=min((abs(float(up)) for up, _, _ in rows if up is not None), default=math.inf),
            without_worker=min((abs(float(age)) for _, age, _ in rows if age is not None), default=math.inf),
            has_poller=any(is_held for _, _, is_held in rows),
        )

    def record_worker_activity(self) -> None:
        """Record that the current Redis has had a worker until now."""
        touch = update(self._t).where(self._t.c.name == _REDIS).values(last_run_at=utc_now())
        self._db.run_autocommit("timeline", lambda connection: connection.execute(touch))

    def check_writable(self) -> None:
        """Perform a write, which raises an exception on a read-only server such as a lagging replica."""
        t = self._t
        touch = update(t).where(t.c.name == DEPLOYMENT).values(last_run_at=utc_now())
        self._db.run("timeline", lambda connection: connection.execute(touch))

    def replicated_servers(self) -> set[str]:
        """Return the IDs of other servers whose transactions are in this server's binary log.

        Only the binary log proves that this server was their replica, because loading a dump also sets
        ``gtid_slave_pos`` (MariaDB) or ``gtid_purged`` (MySQL). This method therefore finds nothing on a replica that
        doesn't log replicated transactions. It also can't identify Group Replication or Galera members, whose GTIDs
        name the group.
        """
        if self._db.is_sqlite:
            return set()

        def read(connection: Connection) -> set[str]:
            if getattr(connection.dialect, "is_mariadb", False):
                logged = "@@global.gtid_binlog_state"
                id_in_gtid = r"\d+-(\d+)-\d+"
            else:
                logged = "GTID_SUBTRACT(@@global.gtid_executed, @@global.gtid_purged)"
                id_in_gtid = r"[0-9a-f-]{36}"
            gtids, own = connection.execute(text(f"SELECT {logged}, {_SERVER_ID}")).one()
            # Exclude our own ID. Unrelated servers may share it (MariaDB has a default), but our primary never does.
            return set(re.findall(id_in_gtid, gtids or "")) - {str(own)}

        return self._db.run("timeline", read)

    def restore_was_reported(self, *, within: float | None = None) -> bool:
        """Return whether ``database-restored`` has run since a worker last saved the timeline.

        If ``within`` is given, check the last ``within`` seconds instead.
        """
        audit = self._db.tables.audit
        saved_at = select(self._t.c.last_run_at).where(self._t.c.name == TIMELINE).scalar_subquery()
        since = saved_at if within is None else from_now(-within)
        entries = select(audit.c.id).where(audit.c.at >= since, audit.c.action == _RESTORED)
        return bool(self._db.read("timeline", entries.limit(1)))

    def save_timeline(self, old: DatabaseState, new: Timeline, *, renew: Collection[str] = ()) -> bool:
        """Save the timeline with compare-and-swap, and start a new epoch in each durable stream in ``renew``.

        Return False if another process has saved the timeline, or the server has changed, since ``old`` was read.
        """

        def also(connection: Connection) -> None:
            for stream in sorted(renew):
                connection.execute(self._renewal(stream))

        return self._save(TIMELINE, old.identity, old.timeline.version, new, also=also if renew else None)

    def count_up(self, old: DatabaseState) -> bool:
        """Increment only the timeline's count. Return False if there is no timeline or the compare-and-swap fails."""
        timeline = old.timeline.value
        if timeline is None:
            return False
        new = msgspec.structs.replace(timeline, count=timeline.count + 1)
        # Preserve last_run_at, which ``restore_was_reported`` uses as the time of the worker's last round.
        return self._save(TIMELINE, old.identity, old.timeline.version, new, keeps_time=True)

    def save_redis(self, old: DatabaseState, new: NamedRedis) -> bool:
        """Save which Redis is current. Return False if the compare-and-swap fails."""
        return self._save(_REDIS, old.identity, old.redis.version, new)

    def report_restore(self, actor: str) -> list[str]:
        """Start a new epoch in each durable stream, write an audit record, and return the streams' names."""

        def work(connection: Connection) -> list[str]:
            durable = sorted(durable_epochs(connection, self._db.tables))
            names = [name for name in durable if connection.execute(self._renewal(name)).rowcount]
            detail = {"streams": names}
            write_audit(connection, self._db.tables, actor=actor, action=_RESTORED, affected=len(names), detail=detail)
            return names

        return self._db.run("restores", work)

    def _save(
        self,
        name: str,
        identity: Identity,
        version: bytes | None,
        value: object,
        *,
        also: Callable[[Connection], None] | None = None,
        keeps_time: bool = False,
    ) -> bool:
        values = {"holder": secrets.token_bytes(16), "progress": msgspec.json.encode(value)}
        server = {"server": identity.server, "started": identity.started}
        swap = self._swap if keeps_time else self._swap_with_time

        def work(connection: Connection) -> bool:
            if version is None:
                if not connection.execute(self._is_same_server, server).scalar_one():
                    return False
                connection.execute(self._t.insert().values(name=name, last_run_at=utc_now(), **values))
            elif not connection.execute(swap, {"row": name, "version": version, **server, **values}).rowcount:
                return False
            if also is not None:
                also(connection)
            return True

        run = self._db.run_autocommit if also is None else self._db.run
        try:
            return run("timeline", work)
        except IntegrityError:
            return False

    def _renewal(self, stream: str) -> Any:
        t = self._db.tables.layout
        return update(t).where(t.c.name == stream, t.c.durable_epoch.is_not(None)).values(durable_epoch=new_epoch())


def _saved(kind: type[T], stored: bytes | None, version: bytes | None) -> Saved[T]:
    value = None if stored is None else msgspec.json.decode(bytes(stored), type=kind)
    return Saved(value, None if version is None else bytes(version))
