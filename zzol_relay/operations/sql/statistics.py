"""Counts and ages for metrics, health checks, ``zzol-relay status`` and the dashboard.

Every process may query per scrape, so the cost must not grow with the tables. Counting all rows takes 0.2 s beside a
million published rows, and ``MIN(created_at)`` 1.3 s beside 300,000 waiting ones. Each query here therefore reads a
limited part of an index. Only dead letters and their replays are counted in full, from an index.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since
from zzol_relay.base.database.failed_attempts import Wait, WaitingEvent, is_retrying, read_waiting
from zzol_relay.base.database.row_status import SETTLED, UNPUBLISHED, Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.heartbeat import RedisRole
from zzol_relay.base.deployment.sql.instances import Instance, read_instances
from zzol_relay.base.pickling import unpickle_with_defaults
from zzol_relay.cleanup.pace import Load, pace_in
from zzol_relay.operations.sql.replay_activity import is_replaying, read_replay_ages
from zzol_relay.operations.sql.undone import UNDONE
from zzol_relay.recovery.losses.sql.reports import DataLoss, Repaired, read_loss, read_repaired

CAP = 100_000
"""The cap on each status count: ``CAP + 1`` means "more than ``CAP``"."""
_WAITING = (*sorted(UNPUBLISHED), Status.DEAD_LETTER)
MAX_RETRIES = 20_000
"""The overview counts no more retries than this."""
MAX_WAITING = 1000
"""The overview reads the details of at most this many retries that consume no attempts."""
MAX_BLOCK_CHECKS = 200
"""At most this many rows are compared with their neighbour in the channel, to find blocked channels."""


@unpickle_with_defaults
@dataclasses.dataclass(frozen=True, slots=True)
class Backlog:
    """Rows by status, and how long the oldest unpublished one has waited, in seconds by the database's clock.

    A count of 100,001 means "more than 100,000"; the oldest row may then be older than ``oldest_unpublished_age``.
    ``data_loss`` says what Redis has lost and the relay could not repair, until an operator republishes or dismisses
    it. ``repaired`` says what it has repaired in the last hour. ``unverified_age`` is how long ago the oldest event was
    published that the loss check has not looked up in Redis yet, or 0.
    ``consumer_dead_letters`` counts by consumer. ``worker_beat_age`` is the age of the newest heartbeat of any worker
    that uses the deployment's current Redis, None if there is none. ``scheduled_late`` is how long the next scheduled
    event is overdue, or 0. ``undone_events`` counts those that no operator has discarded.
    ``consumer_replays`` counts the replayed dead letters that wait for each consumer. Both counts by consumer are
    exact, also above 100,000.
    """

    by_status: dict[str, int]
    oldest_unpublished_age: float | None
    last_published_at: datetime | None
    data_loss: DataLoss | None = None
    consumer_dead_letters: dict[str, int] = dataclasses.field(default_factory=dict)
    worker_beat_age: float | None = None
    scheduled_late: float = 0.0
    repaired: Repaired | None = None
    unverified_age: float = 0.0
    undone_events: int = 0
    consumer_replays: dict[str, int] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Overview:
    """What the dashboard's first page shows of the database.

    ``backlog`` leaves out published and discarded rows, and counts all dead letters.
    ``blocked`` counts dead letters that have an unpublished event after them in their channel.
    ``cleanup_age`` is in seconds; None if no cleanup has ended yet. ``retrying`` counts the events that will be
    tried again by consumer, with '' for the outbox. ``waiting`` are those of them that use up no attempts.
    ``cleanup_load`` is how long the cleanup takes; None if that has not been measured.
    """

    backlog: Backlog
    blocked: int
    cleanup_age: float | None
    retrying: dict[str, int] = dataclasses.field(default_factory=dict)
    waiting: list[WaitingEvent] = dataclasses.field(default_factory=list)
    cleanup_load: Load | None = None
    replay_ages: dict[str, float] = dataclasses.field(default_factory=dict)
    """By consumer, the seconds for which its next replay has waited."""
    asked: dict[str, int] = dataclasses.field(default_factory=dict)
    """By consumer, the events whose handler has raised ``RetryLater``. Only counted if ``waiting`` is incomplete."""
    is_blocked_partial: bool = False
    """There are too many dead letters and too many unpublished events to check them all."""


class StatisticsStore:
    """Read-only queries for counts and ages; safe to call at any rate."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._tables = database.tables

    def backlog(self, statuses: Iterable[Status] = tuple(Status)) -> Backlog:
        """The backlog with these statuses. A status with more than 100,000 rows takes 50 ms."""
        return self._db.run("backlog", lambda connection: _read_backlog(connection, self._tables, statuses))

    def waiting(self) -> Backlog:
        """The backlog without published and discarded rows."""
        return self.backlog(_WAITING)

    def settled(self) -> dict[str, int]:
        """How many rows are published, and how many discarded."""
        return self.backlog(SETTLED).by_status

    def overview(self) -> Overview:
        """Read the figures for the dashboard's overview."""

        def read(connection: Connection) -> Overview:
            backlog = _read_backlog(connection, self._tables, _WAITING)
            cleanup_age, cleanup_load = _read_last_cleanup(connection, self._tables)
            if backlog.by_status[Status.DEAD_LETTER.value] > CAP:
                backlog.by_status[Status.DEAD_LETTER.value] = self._count_dead_letters(connection)
            dead = backlog.by_status[Status.DEAD_LETTER.value]
            unpublished = sum(backlog.by_status[status.value] for status in UNPUBLISHED)
            from_dead = unpublished > MAX_BLOCK_CHECKS
            blocked = self._count_blocking(connection, from_dead=from_dead) if dead and unpublished else 0
            retrying = _count_by_consumer(connection, self._tables.failure, is_retrying(self._tables), MAX_RETRIES)
            waiting = read_waiting(connection, self._tables, MAX_WAITING) if retrying else []
            return Overview(
                backlog=backlog,
                blocked=blocked,
                cleanup_age=cleanup_age,
                retrying=retrying,
                waiting=waiting,
                cleanup_load=cleanup_load,
                replay_ages=read_replay_ages(connection, self._tables, backlog.consumer_replays),
                asked=self._count_retry_later(connection) if len(waiting) >= MAX_WAITING else {},
                is_blocked_partial=min(dead, unpublished) > MAX_BLOCK_CHECKS,
            )

        return self._db.run("overview", read)

    def stream_keys(self) -> list[str]:
        """The Redis keys of all shards that relays have published to."""
        key = self._tables.shard.c.stream_key
        return self._db.run("overview", lambda connection: [*connection.execute(select(key).order_by(key)).scalars()])

    def consumers(self) -> set[str]:
        """The consumers that have run within ``checkpoint_retention``. Groups of other programs are left out."""
        # The primary key begins with the consumer, so this reads one row for each.
        names = select(self._tables.checkpoint.c.consumer).distinct()
        return self._db.run("overview", lambda connection: set(connection.execute(names).scalars()))

    def held_by_replays(self, running: Iterable[Instance]) -> set[tuple[str, str]]:
        """Each (consumer, channel) that these processes report as locked, and where replays explain the lock."""
        report_ages = {
            (consumer, channel): instance.beat_age
            for instance in running
            for consumer, held in instance.heartbeat.held.items()
            for channel in held.examples
        }

        def read(connection: Connection) -> set[tuple[str, str]]:
            return {held for held, age in report_ages.items() if is_replaying(connection, self._tables, *held, age)}

        return self._db.run("overview", read) if report_ages else set()

    def _count_dead_letters(self, connection: Connection) -> int:
        t = self._tables.outbox
        dead = select(func.count()).select_from(t).where(t.c.status == Status.DEAD_LETTER.value)
        return connection.execute(dead).scalar_one()

    def _count_retry_later(self, connection: Connection) -> dict[str, int]:
        t = self._tables.failure
        has_asked = t.c.last_error.startswith(Wait.ASKED.before(""))
        return _count_by_consumer(connection, t, is_retrying(self._tables) & has_asked, MAX_RETRIES)

    def _count_blocking(self, connection: Connection, *, from_dead: bool) -> int:
        """Count the pairs of a dead letter and an unpublished event right after it, starting from either side."""
        t = self._tables.outbox
        row = t.alias("checked")
        other = t.alias("neighbour")
        neighbour = select(other.c.status).where(other.c.channel == row.c.channel)
        if from_dead:
            own, wanted = [Status.DEAD_LETTER], sorted(UNPUBLISHED)
            neighbour = neighbour.where(other.c.sequence > row.c.sequence).order_by(other.c.sequence)
        else:
            own, wanted = sorted(UNPUBLISHED), [Status.DEAD_LETTER]
            neighbour = neighbour.where(other.c.sequence < row.c.sequence).order_by(other.c.sequence.desc())
        chosen = select(t.c.id).where(t.c.status.in_(own)).limit(MAX_BLOCK_CHECKS)
        ids = connection.execute(self._tables.by_due(chosen)).scalars().all()
        status = neighbour.limit(1).correlate(row).scalar_subquery()
        pairs = select(func.count()).select_from(row).where(row.c.id.in_(ids), status.in_(wanted))
        return connection.execute(pairs).scalar_one()


def _read_last_cleanup(connection: Connection, tables: Tables) -> tuple[float | None, Load | None]:
    """The seconds since it ended, and how much of its time the cleanup needs."""
    c = tables.lease.c
    query = select(seconds_since(c.last_run_at).label("age"), c.last_run_at, c.progress).where(c.name == "cleanup")
    lease = connection.execute(query).first()
    if lease is None or lease.last_run_at is None:
        return None, None
    return float(lease.age), pace_in(lease.progress).current_load(lease.last_run_at)


def _read_backlog(connection: Connection, tables: Tables, statuses: Iterable[Status]) -> Backlog:
    t = tables.outbox
    counts: dict[str, int] = {}
    oldest: list[int] = []
    for status in statuses:
        # The limit is in the subquery, and the index is covering, so no row is read.
        some = tables.by_due(select(t.c.id).where(t.c.status == status.value).limit(CAP + 1)).subquery()
        number, lowest = connection.execute(select(func.count(), func.min(some.c.id)).select_from(some)).one()
        counts[status.value] = number
        if lowest is not None and status in UNPUBLISHED:
            oldest.append(lowest)
    age = None
    repaired = read_repaired(connection, tables)
    if oldest:
        # No index holds created_at, but ids grow in the order of creation.
        first = select(seconds_since(t.c.created_at), t.c.former_entry_ids).where(t.c.id.in_(oldest))
        # An event that Redis has lost waits since the repair began.
        ages = (repaired.age if former and repaired else since for since, former in connection.execute(first))
        age = max(ages, default=None)
    newest = select(t.c.due_at).where(t.c.status == Status.PUBLISHED.value)
    newest = newest.order_by(t.c.status.desc(), t.c.due_at.desc(), t.c.id.desc()).limit(1)
    published_at = connection.execute(newest).scalar()
    late = connection.execute(select(seconds_since(func.min(tables.scheduled.c.due_at)))).scalar()
    return Backlog(
        counts,
        None if age is None else max(0.0, float(age)),
        published_at,
        read_loss(connection, tables),
        _count_consumer_dead_letters(connection, tables, "DEAD_LETTER"),
        _read_worker_beat_age(connection, tables),
        max(0.0, float(late or 0)),
        repaired,
        _read_unverified_age(connection, tables),
        _count_undone(connection, tables),
        _count_consumer_dead_letters(connection, tables, "PENDING"),
    )


def _count_consumer_dead_letters(connection: Connection, tables: Tables, status: str) -> dict[str, int]:
    c = tables.inbox_dead_letter.c
    counts = select(c.consumer, func.count()).where(c.status == status).group_by(c.consumer)
    return {consumer: int(count) for consumer, count in connection.execute(counts)}


def _count_undone(connection: Connection, tables: Tables) -> int:
    c = tables.undone.c
    some = select(c.id).where(c.status == UNDONE).limit(CAP + 1).subquery()
    return connection.execute(select(func.count()).select_from(some)).scalar_one()


def _read_unverified_age(connection: Connection, tables: Tables) -> float:
    c = tables.outbox.c
    check = tables.check.c
    oldest = select(seconds_since(c.due_at)).where(c.status == Status.PUBLISHED.value)
    if checked := connection.execute(select(check.checked_at, check.checked_id)).first():
        # The index can only use the first condition.
        oldest = oldest.where(c.due_at >= checked[0], (c.due_at > checked[0]) | (c.id > checked[1]))
    return max(0.0, float(connection.execute(tables.by_due(oldest.limit(1))).scalar() or 0))


def _count_by_consumer(connection: Connection, table: Any, condition: Any, limit: int) -> dict[str, int]:
    rows = select(table.c.consumer).where(condition).limit(limit).subquery()
    by_consumer = connection.execute(select(rows.c.consumer, func.count()).group_by(rows.c.consumer))
    return {consumer: int(count) for consumer, count in by_consumer}


def _read_worker_beat_age(connection: Connection, tables: Tables) -> float | None:
    workers = [each for each in read_instances(connection, tables) if "worker" in each.role]
    # A worker of another Redis does not poll.
    return min((each.beat_age for each in workers if each.redis_standing == RedisRole.CURRENT), default=None)
