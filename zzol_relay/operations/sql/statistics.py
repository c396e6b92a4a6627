"""Counts and ages for metrics, health checks, ``zzol-relay status`` and the dashboard.

Any process may run these queries on every metrics scrape, so their cost must not grow with the tables. A
full count takes 0.2 s with a million published rows, and ``MIN(created_at)`` takes 1.3 s with 300,000
waiting rows. Each query therefore reads a bounded part of an index. Only dead letters and their replays are
counted in full, also using an index.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any

from sqlalchemy import Connection, func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, seconds_since
from zzol_relay.base.database.failed_attempts import Wait, WaitingEvent, is_retrying, read_waiting
from zzol_relay.base.database.row_status import SETTLED, UNPUBLISHED, Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.heartbeat import RedisRole
from zzol_relay.base.deployment.sql.instances import Instance, read_instances
from zzol_relay.cleanup.pace import Load, pace_in
from zzol_relay.operations.results import Backlog
from zzol_relay.operations.sql.undone import UNDONE
from zzol_relay.recovery.losses.sql.reports import Repaired, read_loss, read_repaired

CAP = 100_000
"""The cap on each status count: ``CAP + 1`` means "more than ``CAP``"."""
_WAITING = (*sorted(UNPUBLISHED), Status.DEAD_LETTER)
MAX_RETRIES = 20_000
"""The maximum number of retries that the overview counts."""
MAX_WAITING = 1000
"""The overview reads the details of at most this many retries that consume no attempts."""
MAX_COMPENSATED = 1000
"""The overview counts at most this many compensated events for each consumer."""
MAX_BLOCK_CHECKS = 200
"""The maximum number of rows to compare with the adjacent event in their channel when looking for blocked channels."""
_RECENT_SECONDS = 30.0
_MAX_AUDIT_ENTRIES = 1000
"""Only this many of the newest audit entries are searched for a replay."""


@dataclasses.dataclass(frozen=True, slots=True)
class Overview:
    """The database statistics on the dashboard's overview page.

    Attributes:
        backlog: The backlog without published and discarded rows. Its dead letter count isn't capped.
        blocked: The number of dead letters that are directly followed by an unpublished event in their channel.
        cleanup_age: The seconds since the last cleanup finished, or None if none has.
        retrying: The number of events awaiting a retry, keyed by consumer ('' for the outbox).
        waiting: The retrying events that aren't using up attempts.
        cleanup_load: How long the cleanup takes, or None if that hasn't been measured.
    """

    backlog: Backlog
    blocked: int
    cleanup_age: float | None
    retrying: dict[str, int] = dataclasses.field(default_factory=dict)
    waiting: list[WaitingEvent] = dataclasses.field(default_factory=list)
    cleanup_load: Load | None = None
    replay_ages: dict[str, float] = dataclasses.field(default_factory=dict)
    """How many seconds each consumer's next replay has been waiting."""
    asked: dict[str, int] = dataclasses.field(default_factory=dict)
    """The number of events postponed with ``RetryLater``, by consumer. Only counted if ``waiting`` was truncated."""
    is_blocked_partial: bool = False
    """True if ``blocked`` may be too low, because there were too many dead letters and unpublished events to check."""
    compensated: dict[str, int] = dataclasses.field(default_factory=dict)
    """How many events each consumer has compensated in the last hour."""


class StatisticsStore:
    """Read-only queries for counts and ages; safe to call at any rate."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._tables = database.tables

    def backlog(self, statuses: Iterable[Status] = tuple(Status)) -> Backlog:
        """Read the backlog for the given statuses. Counting a status with over 100,000 rows takes about 50 ms."""
        return self._db.run("backlog", lambda connection: _read_backlog(connection, self._tables, statuses))

    def waiting(self) -> Backlog:
        """Read the backlog without counting published and discarded rows."""
        return self.backlog(_WAITING)

    def settled(self) -> dict[str, int]:
        """Return the numbers of published and discarded rows, keyed by status."""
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
                compensated=_count_compensated(connection, self._tables),
            )

        return self._db.run("overview", read)

    def stream_keys(self) -> list[str]:
        """Return the Redis keys of all shards that relays have published to."""
        key = self._tables.shard.c.stream_key
        return self._db.run("overview", lambda connection: [*connection.execute(select(key).order_by(key)).scalars()])

    def consumers(self) -> set[str]:
        """Return the consumers that have run within ``checkpoint_retention``, excluding other programs' groups."""
        # The primary key starts with the consumer column, so this reads only one row per consumer.
        names = select(self._tables.checkpoint.c.consumer).distinct()
        return self._db.run("overview", lambda connection: set(connection.execute(names).scalars()))

    def held_by_replays(self, running: Iterable[Instance]) -> set[tuple[str, str]]:
        """Return the (consumer, channel) pairs that these processes report as locked, if a replay explains the lock."""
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
        has_asked = t.c.last_error.startswith(Wait.ASKED.prefix(""))
        return _count_by_consumer(connection, t, is_retrying(self._tables) & has_asked, MAX_RETRIES)

    def _count_blocking(self, connection: Connection, *, from_dead: bool) -> int:
        """Count the dead letters that are directly followed by an unpublished event in their channel.

        The query starts from the dead letters if ``from_dead`` is set, and from the unpublished events otherwise.
        """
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
    """Return the seconds since the last cleanup finished, and the cleanup's measured load."""
    c = tables.lease.c
    query = select(seconds_since(c.last_run_at).label("age"), c.last_run_at, c.progress).where(c.name == "cleanup")
    lease = connection.execute(query).first()
    if lease is None or lease.last_run_at is None:
        return None, None
    return float(lease.age), pace_in(lease.progress).current_load(lease.last_run_at)


def _read_backlog(connection: Connection, tables: Tables, statuses: Iterable[Status]) -> Backlog:
    t = tables.outbox
    counts: dict[str, int] = {}
    oldest: dict[Status, int] = {}
    for status in statuses:
        # The subquery's LIMIT bounds the scan, and the covering index avoids reading any table rows.
        some = tables.by_due(select(t.c.id).where(t.c.status == status.value).limit(CAP + 1)).subquery()
        number, lowest = connection.execute(select(func.count(), func.min(some.c.id)).select_from(some)).one()
        counts[status.value] = number
        if lowest is not None and status in UNPUBLISHED:
            oldest[status] = lowest
    repaired = read_repaired(connection, tables)
    age = max(_read_waits(connection, tables, oldest, repaired), default=None) if oldest else None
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


def _read_waits(
    connection: Connection, tables: Tables, oldest: dict[Status, int], repaired: Repaired | None
) -> Iterator[float]:
    """Yield the waiting times of the events that may have waited longest, given the lowest ID of each status.

    ``created_at`` isn't indexed, but IDs increase in creation order, so the lowest ID is the oldest row.
    """
    c = tables.outbox.c
    ages = seconds_since(c.created_at).label("age"), seconds_since(c.due_at).label("overdue")
    columns = select(*ages, c.status, c.replays, c.former_entry_ids)
    rows = list(connection.execute(columns.where(c.id.in_(oldest.values()))))
    behind_replays = {row.status for row in rows if row.replays}
    replay_age = read_outbox_replay_age(connection, tables) if behind_replays else None
    for status in behind_replays.intersection(UNPUBLISHED):
        # A replayed row keeps its low ID, so a row that was recorded later may have waited longer.
        some = tables.by_due(select(c.id, c.replays).where(c.status == status).limit(CAP + 1)).subquery()
        lowest = connection.scalar(select(func.min(some.c.id)).where(some.c.replays == 0))
        rows += connection.execute(columns.where(c.id == lowest))
    for row in rows:
        if row.former_entry_ids and repaired:
            # For an event that is being resent after Redis data loss, measure the wait from the start of the repair.
            yield repaired.age
        elif row.replays and replay_age is not None:
            # No column keeps the time of the replay: due_at has it only until the row is claimed or parked.
            is_parked = row.overdue > row.age
            yield max(replay_age, 0.0 if is_parked else float(row.overdue))
        else:
            yield float(row.age)


def _count_consumer_dead_letters(connection: Connection, tables: Tables, status: str) -> dict[str, int]:
    c = tables.inbox_dead_letter.c
    counts = select(c.consumer, func.count()).where(c.status == status).group_by(c.consumer)
    return {consumer: int(count) for consumer, count in connection.execute(counts)}


def _count_compensated(connection: Connection, tables: Tables) -> dict[str, int]:
    c = tables.inbox_dead_letter.c
    is_compensated = c.status == "COMPENSATED"
    counts = {}
    for consumer in connection.scalars(select(c.consumer).where(is_compensated).distinct()).all():
        newest = select(c.updated_at).where(is_compensated, c.consumer == consumer).order_by(c.id.desc())
        rows = newest.limit(MAX_COMPENSATED).subquery()
        recent = select(func.count()).select_from(rows).where(rows.c.updated_at > from_now(-3600.0))
        if count := connection.execute(recent).scalar_one():
            counts[consumer] = count
    return counts


def _count_undone(connection: Connection, tables: Tables) -> int:
    c = tables.undone.c
    some = select(c.id).where(c.status == UNDONE).limit(CAP + 1).subquery()
    return connection.execute(select(func.count()).select_from(some)).scalar_one()


def _read_unverified_age(connection: Connection, tables: Tables) -> float:
    c = tables.outbox.c
    check = tables.check.c
    oldest = select(seconds_since(c.due_at)).where(c.status == Status.PUBLISHED.value)
    if checked := connection.execute(select(check.checked_at, check.checked_id)).first():
        # Keep the >= condition separate, because only that one can use the index.
        oldest = oldest.where(c.due_at >= checked[0], (c.due_at > checked[0]) | (c.id > checked[1]))
    return max(0.0, float(connection.execute(tables.by_due(oldest.limit(1))).scalar() or 0))


def _count_by_consumer(connection: Connection, table: Any, condition: Any, limit: int) -> dict[str, int]:
    rows = select(table.c.consumer).where(condition).limit(limit).subquery()
    by_consumer = connection.execute(select(rows.c.consumer, func.count()).group_by(rows.c.consumer))
    return {consumer: int(count) for consumer, count in by_consumer}


def _read_worker_beat_age(connection: Connection, tables: Tables) -> float | None:
    workers = [each for each in read_instances(connection, tables) if "worker" in each.role]
    # Only workers that use the current Redis run the poller.
    return min((each.beat_age for each in workers if each.redis_standing == RedisRole.CURRENT), default=None)


def read_outbox_replay_age(connection: Connection, tables: Tables) -> float | None:
    """Return how many seconds ago outbox dead letters were last replayed, or None if that is unknown."""
    c = tables.audit.c
    newest = select(c.at, c.action, c.affected).order_by(c.id.desc()).limit(_MAX_AUDIT_ENTRIES).subquery()
    replayed = select(seconds_since(func.max(newest.c.at))).where(newest.c.action == "replay", newest.c.affected > 0)
    age = connection.scalar(replayed)
    return None if age is None else float(age)


def read_replay_ages(connection: Connection, tables: Tables, consumers: Iterable[str]) -> dict[str, float]:
    """Return, for each consumer, how many seconds ago the next replay in its queue was requested."""
    c = tables.inbox_dead_letter.c
    ages = {}
    for consumer in consumers:
        waiting = select(seconds_since(c.updated_at)).where(c.status == "PENDING", c.consumer == consumer)
        age = connection.scalar(waiting.order_by(c.id).limit(1))
        ages[consumer] = max(0.0, float(age or 0))
    return ages


def is_replaying(connection: Connection, tables: Tables, consumer: str, channel: str, report_age: float) -> bool:
    """Return whether a replay in this channel was requested or finished recently enough to explain a reported lock.

    The window starts shortly before the report, which is ``report_age`` seconds old. A pending replay alone isn't
    enough evidence, because its process may have vanished, leaving an open transaction that locks the channel.
    """
    c = tables.inbox_dead_letter.c
    replayed = select(c.id).where(c.consumer == consumer, c.channel == channel, c.status != "DISCARDED", c.replays > 0)
    recent = replayed.where(c.updated_at > from_now(-_RECENT_SECONDS - report_age))
    return connection.scalar(recent.limit(1)) is not None
