"""Deletes old rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import Column, ColumnElement, Connection, Row, Select, Table, func, select, true

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, delete_by_key, deletes_by_key
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.one_trip import change_in_one_trip
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.database.row_status import SETTLED
from zzol_relay.base.deployment.sql.durable_streams import DurableStore
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.events.entry_ids import added_at, entry_order
from zzol_relay.cleanup.sql.sweep import OTHER_STREAMS, Cutoffs, Sweep
from zzol_relay.recovery.losses.shard_state import BEGINNING
from zzol_relay.recovery.losses.sql.verification import CheckProgress, VerificationStore

_SETTLED = sorted((status.value for status in SETTLED), reverse=True)
"""PUBLISHED first, because nearly all rows are published."""
_MAX_CLOCK_SKEW = timedelta(minutes=10)
"""The clock of Redis, which gives entries their ids, may be this far ahead of the database's."""
_START_OF_CONSUMER = "/start-"
"""Marks the channel of the start positions, which are checkpoints that ``consumers/sql/groups.py`` writes."""

_KeysOf = Callable[[str, int], Sequence[str]]
_Page = tuple[Sequence[Row[Any]], int]
"""The rows that a batch has found, and how many it has deleted. A row stays if it has changed meanwhile."""


def max_hold_seconds(settings: Settings, keep: float = 0.0) -> float:
    """For how many seconds the outbox keeps an event that a consumer group has not handled.

    The inbox remembers events just as long. If it did not, a repair would make the other groups apply them again.
    """
    return max(settings.inbox_retention, settings.retention, keep)


class CleanupStore:
    """The deletions of one cleanup run. Each method deletes in batches, and yields the row count of each.

    Each method must be safe if an earlier one has failed.
    """

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings
        self._durable = DurableStore(database)
        self._verification = VerificationStore(database)
        self._has_swept_outbox = False

    def sweep_outbox(self, keys_of: _KeysOf) -> Iterator[int]:
        """Delete published and discarded rows that are older than ``retention`` and than their stream's ``keep``.

        Rows that a consumer group still needs stay for up to ``max_hold_seconds``. ``keys_of`` gives the keys of a
        stream with so many shards. Yields the count of each batch.
        """
        c = self._db.tables.outbox.c
        yield from Sweep(
            database=self._db,
            name="outbox_event",
            at=c.due_at,
            index="due",
            parts=[c.status == status for status in _SETTLED],
            read_cutoffs=lambda: self._outbox_cutoffs(keys_of),
            batch=self._settings.cleanup_batch,
        ).batches()
        self._has_swept_outbox = True

    def sweep_inbox(self) -> Iterator[int]:
        """Delete the inbox rows of events that the outbox cannot have any more. Yields the count of each batch."""
        return Sweep(
            database=self._db,
            name="inbox_event",
            at=self._db.tables.inbox.c.processed_at,
            index="processed",
            parts=[true()],
            read_cutoffs=self._inbox_cutoffs,
            batch=self._settings.cleanup_batch,
            still_needed=self._still_in_outbox,
        ).batches()

    def _still_in_outbox(self, connection: Connection, rows: Sequence[Row[Any]]) -> list[Row[Any]]:
        """The inbox rows whose events a repair could send again.

        Age does not decide that: a repair resets an outbox row's age, and the outbox may be swept hours earlier.
        Its sweep may also have failed.
        """
        outbox = self._db.tables.outbox
        lowest = connection.execute(select(func.min(outbox.c.event_id))).scalar()
        if lowest is None:
            return []
        # The relay's event ids rise with time, so mostly none is left to look up.
        possible = {row.event_id for row in rows if row.event_id >= lowest}
        found: set[bytes] = set()
        for some in batched(sorted(possible), MAX_KEYS):
            found.update(connection.scalars(select(outbox.c.event_id).where(outbox.c.event_id.in_(some))))
        return [row for row in rows if row.event_id in found]

    def _outbox_cutoffs(self, keys_of: _KeysOf) -> Cutoffs:
        now = self._db.now()
        keeps = {OTHER_STREAMS: 0.0, **self._durable.keeps()}
        cutoffs = {stream: _before(now, max(self._settings.retention, keep)) for stream, keep in keeps.items()}
        for stream, since in self._unhandled_since(keys_of).items():
            usual = cutoffs.get(stream, cutoffs[OTHER_STREAMS])
            at_most = _before(now, max_hold_seconds(self._settings, keeps.get(stream, 0.0)))
            cutoffs[stream] = min(usual, max(since, at_most))
        return cutoffs

    def _inbox_cutoffs(self) -> Cutoffs:
        now = self._db.now()
        keeps = {OTHER_STREAMS: 0.0, **self._durable.keeps()}
        return {stream: _before(now, max_hold_seconds(self._settings, keep)) for stream, keep in keeps.items()}

    def _unhandled_since(self, keys_of: _KeysOf) -> dict[str, datetime]:
        """By stream, a time before all events that a consumer group may not have handled."""
        c = self._db.tables.shard.c
        progress = self._verification.read()
        states = progress.shards
        has_groups = any(state.groups for state in states.values())
        unchecked_since = self._unchecked_since(progress) if has_groups else None
        lost_since = dict(self._db.read("cleanup", select(c.stream_key, c.lost_since).where(c.lost_at.is_not(None))))
        shards = LayoutStore(self._db).shards()
        # Nobody reads the shards that a change of shards has left behind.
        in_use = {key: name for name, count in shards.items() for key in keys_of(name, count)}
        times: dict[str, list[datetime]] = {}
        for key in in_use.keys() & states.keys():
            state = states[key]
            needed = state.unhandled_from
            if needed and entry_order(needed) <= entry_order(state.witness.entry_id):
                times.setdefault(in_use[key], []).append(_time_of(needed) - _MAX_CLOCK_SKEW)
            # The state says nothing about these events. They are many if no worker runs, or Redis is down.
            if state.groups and unchecked_since is not None:
                times.setdefault(in_use[key], []).append(unchecked_since)
            # A group has gone past these events, but will get them when the operator sends them again.
            if state.groups and key in lost_since:
                times.setdefault(in_use[key], []).append(lost_since[key] - _MAX_CLOCK_SKEW)
        return {stream: min(each) for stream, each in times.items()}

    def _unchecked_since(self, progress: CheckProgress) -> datetime | None:
        """The moment before the first published row that the loss check has not seen; None if it has seen all."""
        first_page = next(self._verification.published(progress.checked, progress.now, size=1), None)
        if first_page is None:
            return None
        return first_page[0].cursor.at - timedelta(microseconds=1)

    def delete_audited(self) -> Iterator[int]:
        """Delete the audit entries that are older than ``audit_retention``."""
        t = self._db.tables.audit
        is_old = t.c.at <= from_now(-self._settings.audit_retention)
        return self._batches(OldRows(t, "at", is_old), self._delete_page)

    def delete_undone(self) -> Iterator[int]:
        """Delete the undone events that were dealt with ``inbox_retention`` ago."""
        t = self._db.tables.undone
        dealt_with = t.c.status.in_(("DISCARDED", "REPLACED"))
        is_old = t.c.updated_at <= from_now(-self._settings.inbox_retention)
        return self._batches(OldRows(t, "status", dealt_with & is_old), self._delete_page)

    def delete_dead_letters(self) -> Iterator[int]:
        """Delete the consumers' dead letters that were done or discarded ``retention`` ago."""
        t = self._db.tables.inbox_dead_letter
        dealt_with = t.c.status.in_(("DISCARDED", "DONE"))
        is_old = t.c.updated_at <= from_now(-self._settings.retention)
        return self._batches(OldRows(t, "status", dealt_with & is_old), self._delete_page)

    def delete_scheduled(self) -> Iterator[int]:
        """Delete the scheduled events that ended ``retention`` ago."""
        t = self._db.tables.scheduled
        is_old = t.c.ended_at <= from_now(-self._settings.retention)
        # The application's cancel() may wait for these rows.
        return self._batches(OldRows(t, "ended", is_old), self._delete_page_in_one_trip)

    def delete_failures(self) -> Iterator[int]:
        """Delete the records of failed attempts that are older than ``inbox_retention``."""
        t = self._db.tables.failure
        is_old = t.c.last_at <= from_now(-self._settings.inbox_retention)
        return self._batches(OldRows(t, "last", is_old), self._delete_page)

    def delete_checkpoints(self) -> Iterator[int]:
        """Delete the checkpoints that have not changed for ``checkpoint_retention``.

        The row that says where a consumer has begun never changes. It stays while a repair can send earlier events.
        So it also stays unless ``sweep_outbox`` has finished.
        """
        t = self._db.tables.checkpoint
        is_inactive = t.c.updated_at <= from_now(-self._settings.checkpoint_retention)
        is_a_start = t.c.channel.contains(_START_OF_CONSUMER)
        hold = max_hold_seconds(self._settings, max(self._durable.keeps().values(), default=0.0))
        # Twice as long, because a repair resets an outbox row's age.
        earlier_events_are_gone = t.c.updated_at <= _before(self._db.now(), 2 * hold)
        is_needless = ~is_a_start | earlier_events_are_gone if self._has_swept_outbox else ~is_a_start
        is_old = is_inactive & is_needless
        yield from self._batches(OldRows(t, "updated", is_old), self._delete_page)

    def _batches(self, old: OldRows, delete_page: Callable[[OldRows, Select[Any]], _Page]) -> Iterator[int]:
        size = self._settings.cleanup_batch
        last = None
        while True:
            rows, deleted = delete_page(old, old.page(last, size))
            yield deleted
            if len(rows) < size:
                return
            last = rows[-1]

    def _delete_page(self, old: OldRows, page: Select[Any]) -> _Page:
        def work(connection: Connection) -> _Page:
            rows = connection.execute(page).all()
            return rows, delete_by_key(connection, old.table, old.keys(rows), old.is_old)

        return self._db.run("cleanup", work)

    def _delete_page_in_one_trip(self, old: OldRows, page: Select[Any]) -> _Page:
        rows = self._db.read("cleanup", page)
        if not rows:
            return rows, 0
        # After a failover, a new row may have one of these keys. So the condition is repeated.
        statements = deletes_by_key(self._db.engine.dialect, old.table, old.keys(rows), old.is_old)
        return rows, sum(change_in_one_trip(self._db, "cleanup", *statements))


def _before(now: datetime, seconds: float) -> datetime:
    return now - timedelta(seconds=min(seconds, (now - BEGINNING).total_seconds()))


def _time_of(entry_id: str) -> datetime:
    try:
        return added_at(entry_id)
    except (ValueError, OverflowError):
        # Other programs may choose ids that are no times.
        return BEGINNING


class OldRows:
    """The rows of ``table`` that meet ``is_old``, in the order of the index whose name ends with ``index``.

    It finds them page by page, and reads no row twice. A search from the beginning would read again, for each page, the
    rows that stay. During a long transaction, such as a nightly dump, it would also read the index entries of all
    deleted rows, because the server keeps them that long.
    """

    def __init__(self, table: Table, index: str, is_old: ColumnElement[bool]) -> None:
        self.table = table
        self.is_old = is_old
        self._index = f"ix_{table.name}_{index}"
        (indexed,) = (each.columns for each in table.indexes if each.name == self._index)
        # Each entry of an index ends with the primary key.
        self._order = [*indexed, *(column for column in table.primary_key if column.name not in indexed)]

    def page(self, last: Row[Any] | None, size: int) -> Select[Any]:
        """The query for the rows after ``last``, which is the last row of the page before."""
        page: Select[Any] = select(*self._order).where(self.is_old)
        if last is not None:
            page = page.where(_after(self._order, last))
        hint = f"FORCE INDEX ({self._index})"
        page = page.with_hint(self.table, hint, "mysql").with_hint(self.table, hint, "mariadb")
        return page.order_by(*self._order).limit(size)

    def keys(self, rows: Sequence[Row[Any]]) -> list[list[Any]]:
        """The primary keys of a page's rows."""
        return [[getattr(row, column.name) for column in self.table.primary_key] for row in rows]


def _after(columns: Sequence[Column[Any]], values: Sequence[Any]) -> ColumnElement[bool]:
    """``(a, b) > (1, 2)`` as ``a > 1 OR (a = 1 AND b > 2)``, because the servers use no index to compare tuples."""
    is_greater: ColumnElement[bool] = columns[0] > values[0]
    if len(columns) == 1:
        return is_greater
    is_equal: ColumnElement[bool] = columns[0] == values[0]
    return is_greater | (is_equal & _after(columns[1:], values[1:]))
