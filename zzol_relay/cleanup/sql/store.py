"""Select and delete the expired rows in each table."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from sqlalchemy import Column, ColumnElement, Connection, Row, Select, Table, func, or_, select, true

from zzol_relay.base.batches import batched
from zzol_relay.base.config.retention import max_hold_seconds
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.by_key import MAX_KEYS, delete_by_key, deletes_by_key, force_index
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.own.one_trip import change_in_one_trip
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.row_status import SETTLED
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.events.entry_ids import added_at, entry_order
from zzol_relay.base.redis.keys import logical_stream, prefix_of, stream_keys
from zzol_relay.cleanup.sql.sweep import OTHER_STREAMS, Cutoffs, Sweep
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.recovery.losses.shard_state import BEGINNING, earlier
from zzol_relay.recovery.losses.sql.verification import CheckProgress, VerificationStore

_SETTLED = sorted((status.value for status in SETTLED), reverse=True)
"""PUBLISHED first, because nearly all rows are published."""
_MAX_CLOCK_SKEW = timedelta(minutes=10)
"""How far the Redis clock, which determines entry IDs, may be ahead of the database clock."""
_LETTERS_PER_QUERY = 5000
_STARTS_OF_CONSUMER = ("/start-", "/horizon-")
"""One is in the channel name of each checkpoint that stores where a consumer began (``consumers/sql/groups.py``)."""

_KeysOf = Callable[[str, int], Sequence[str]]
_Page = tuple[Sequence[Row[Any]], int]
"""The rows that a batch found, and the number it deleted. A row is kept if it no longer matches when deleted."""


class _Unfinished(NamedTuple):
    """A shard's rows from ``entry_id`` onward, which a consumer may have to fetch. They are kept if after ``since``."""

    entry_id: str
    since: datetime


class CleanupStore:
    """Deletes rows for one cleanup run. Each method works in batches and yields each batch's row count.

    Every method must be safe to run even if an earlier one has failed.
    """

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings
        self._verification = VerificationStore(database)
        self._has_swept_outbox = False
        self._open_letters: set[tuple[str, bytes]] = set()
        """The consumer and event ID of each dead letter up to ``_last_letter`` that was open when it was read."""
        self._last_letter = 0
        self._cutoffs_of_other_prefixes: dict[str, datetime] = {}
        """Earlier cutoffs, by shard key, for rows that a consumer group needs under another ``key_prefix``."""
        self._unfinished: dict[str, _Unfinished] = {}

    def sweep_outbox(self, keys_of: _KeysOf) -> Iterator[int]:
        """Delete published and discarded rows that are older than both ``retention`` and their stream's own period.

        Rows that a consumer group still needs are kept for up to ``max_hold_seconds``. ``keys_of(stream, shard_count)``
        returns a stream's shard keys under this process's ``key_prefix``.

        A group under another prefix protects only the rows with that prefix. This process may lack the application's
        setting, or the deployment may have changed its prefix and left the group behind.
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
            still_needed=self._still_unhandled,
        ).batches()
        self._has_swept_outbox = True

    def _still_unhandled(self, connection: Connection, rows: Sequence[Row[Any]]) -> list[Row[Any]]:
        """Return the rows that a group needs under another prefix, or that a consumer's offset hasn't passed.

        The second kind may be gone from Redis. A cutoff can't protect them: an idle shard would hold back its stream.
        """
        cutoffs = self._cutoffs_of_other_prefixes
        earliest = min([*cutoffs.values(), *(each.since for each in self._unfinished.values())], default=datetime.max)
        c = self._db.tables.outbox.c
        needed = []
        for some in batched([row for row in rows if row.at > earliest], MAX_KEYS):
            by_id = {row.id: row for row in some}
            chosen = select(c.id, c.stream_key, c.stream_entry_id).where(c.id.in_(by_id))
            for row_id, key, entry_id in connection.execute(self._db.tables.by_id(chosen)):
                row = by_id[row_id]
                if row.at > cutoffs.get(key, datetime.max) or self._is_unfinished(key, entry_id, row.at):
                    needed.append(row)
        return needed

    def _is_unfinished(self, key: str, entry_id: str | None, at: datetime) -> bool:
        unfinished = self._unfinished.get(key)
        if unfinished is None or not entry_id:
            return False
        return at > unfinished.since and entry_order(entry_id) >= entry_order(unfinished.entry_id)

    def _read_unfinished(self, progress: CheckProgress, now: datetime, keeps: dict[str, float]) -> None:
        """Read each shard's lowest committed offset. Ignore the offsets that removed groups have left behind."""
        groups = {key: state.groups for key, state in progress.shards.items() if state.groups}
        bookmarks = read_bookmarks(self._db, groups, frozenset().union(*groups.values())) if groups else {}
        self._unfinished = {}
        for key, offsets in bookmarks.items():
            if of_groups := [offsets[name] for name in groups[key] & offsets.keys()]:
                at_most = _before(now, max_hold_seconds(self._settings, keeps.get(logical_stream(key), 0.0)))
                self._unfinished[key] = _Unfinished(earlier(*of_groups), at_most)

    def sweep_inbox(self) -> Iterator[int]:
        """Delete expired inbox rows whose events can no longer be resent from the outbox or replayed."""
        return Sweep(
            database=self._db,
            name="inbox_event",
            at=self._db.tables.inbox.c.processed_at,
            index="processed",
            parts=[true()],
            read_cutoffs=self._inbox_cutoffs,
            batch=self._settings.cleanup_batch,
            still_needed=self._still_deliverable,
        ).batches()

    def _still_deliverable(self, connection: Connection, rows: Sequence[Row[Any]]) -> list[Row[Any]]:
        return self._still_in_outbox(connection, rows) + self._still_replayable(connection, rows)

    def _still_replayable(self, connection: Connection, rows: Sequence[Row[Any]]) -> list[Row[Any]]:
        """Return the inbox rows whose events are open or pending dead letters of the same consumer.

        The consumer may have applied a republished copy, and only the inbox row stops a replay from applying it again.
        """
        self._read_new_letters(connection)
        return [row for row in rows if (row.consumer, row.event_id) in self._open_letters]

    def _read_new_letters(self, connection: Connection) -> None:
        """Add to ``_open_letters``. Reading each letter once per cleanup beats a lookup for every inbox row."""
        c = self._db.tables.inbox_dead_letter.c
        letters = select(c.id, c.consumer, c.event_id, c.status).order_by(c.id).limit(_LETTERS_PER_QUERY)
        while page := connection.execute(letters.where(c.id > self._last_letter)).all():
            self._open_letters.update(
                (letter.consumer, letter.event_id) for letter in page if letter.status in ("DEAD_LETTER", "PENDING")
            )
            self._last_letter = page[-1].id

    def _still_in_outbox(self, connection: Connection, rows: Sequence[Row[Any]]) -> list[Row[Any]]:
        """Return the inbox rows whose events are still in the outbox, from which a repair could resend them.

        Age alone isn't enough to tell. A repair resets an outbox row's age, and the outbox sweep may have run hours
        earlier or failed.
        """
        outbox = self._db.tables.outbox
        lowest = connection.execute(select(func.min(outbox.c.event_id))).scalar()
        if lowest is None:
            return []
        # Generated event IDs increase over time, so this filter usually leaves nothing to look up.
        possible = {row.event_id for row in rows if row.event_id >= lowest}
        found: set[bytes] = set()
        for some in batched(sorted(possible), MAX_KEYS):
            found.update(connection.scalars(select(outbox.c.event_id).where(outbox.c.event_id.in_(some))))
        return [row for row in rows if row.event_id in found]

    def _keeps(self) -> dict[str, float]:
        """Return the periods of the streams that need their rows for longer than ``retention``."""
        periods = LayoutStore(self._db).row_retentions()
        return {OTHER_STREAMS: 0.0} | {name: each for name, each in periods.items() if each > self._settings.retention}

    def _outbox_cutoffs(self, keys_of: _KeysOf) -> Cutoffs:
        now = self._db.now()
        keeps = self._keeps()
        cutoffs = {stream: _before(now, max(self._settings.retention, keep)) for stream, keep in keeps.items()}
        of_other_prefixes: dict[str, datetime] = {}
        progress = self._verification.read()
        self._read_unfinished(progress, now, keeps)
        for keys, since in self._unhandled_since(progress).items():
            stream = logical_stream(keys[0])
            usual = cutoffs.get(stream, cutoffs[OTHER_STREAMS])
            at_most = _before(now, max_hold_seconds(self._settings, keeps.get(stream, 0.0)))
            cutoff = min(usual, max(since, at_most))
            if keys[0] in keys_of(stream, 1):
                cutoffs[stream] = cutoff
            else:
                of_other_prefixes |= dict.fromkeys(keys, cutoff)
        self._cutoffs_of_other_prefixes = of_other_prefixes
        return cutoffs

    def _inbox_cutoffs(self) -> Cutoffs:
        now = self._db.now()
        keeps = self._keeps()
        return {stream: _before(now, max_hold_seconds(self._settings, keep)) for stream, keep in keeps.items()}

    def _unhandled_since(self, progress: CheckProgress) -> dict[tuple[str, ...], datetime]:
        """Return a time that precedes every event that a consumer group may not have handled yet.

        The result has an item for each stream and prefix, keyed by the stream's shard keys under that prefix.
        """
        c = self._db.tables.shard.c
        states = progress.shards
        has_groups = any(state.groups for state in states.values())
        unchecked_since = self._unchecked_since(progress) if has_groups else None
        lost_since = dict(self._db.read("cleanup", select(c.stream_key, c.lost_since).where(c.lost_at.is_not(None))))
        shards = LayoutStore(self._db).shards()
        prefixes = {prefix_of(key) for key in states}
        # Ignore shards left over from resharding, because nothing reads them.
        streams = [stream_keys(prefix, name, count) for prefix in prefixes for name, count in shards.items()]
        in_use = {key: keys for keys in streams for key in keys}
        times: dict[tuple[str, ...], list[datetime]] = {}
        for key in in_use.keys() & states.keys():
            state = states[key]
            needed = state.unhandled_from
            if needed and entry_order(needed) <= entry_order(state.witness.entry_id):
                times.setdefault(in_use[key], []).append(_time_of(needed) - _MAX_CLOCK_SKEW)
            # The shard state doesn't cover events that the loss check hasn't seen yet. There can be many of them if no
            # worker is running or Redis is down.
            if state.groups and unchecked_since is not None:
                times.setdefault(in_use[key], []).append(unchecked_since)
            # A group has read past these lost events, but will receive them when an operator republishes them.
            if state.groups and key in lost_since:
                times.setdefault(in_use[key], []).append(lost_since[key] - _MAX_CLOCK_SKEW)
        return {keys: min(each) for keys, each in times.items()}

    def _unchecked_since(self, progress: CheckProgress) -> datetime | None:
        """Return the time just before the first published row that the loss check hasn't seen, if there is one."""
        first_page = next(self._verification.published(progress.checked, progress.now, size=1), None)
        if first_page is None:
            return None
        return first_page[0].cursor.at - timedelta(microseconds=1)

    def delete_audit_entries(self) -> Iterator[int]:
        """Delete the audit entries that are older than ``audit_retention``."""
        t = self._db.tables.audit
        is_old = t.c.at <= from_now(-self._settings.audit_retention)
        return self._batches(OldRows(t, "at", is_old), self._delete_page)

    def delete_undone(self) -> Iterator[int]:
        """Delete undone events that were discarded or replaced at least ``inbox_retention`` ago."""
        t = self._db.tables.undone
        dealt_with = t.c.status.in_(("DISCARDED", "REPLACED"))
        is_old = t.c.updated_at <= from_now(-self._settings.inbox_retention)
        return self._batches(OldRows(t, "status", dealt_with & is_old), self._delete_page)

    def delete_dead_letters(self) -> Iterator[int]:
        """Delete consumer dead letters that were handled, discarded or compensated at least ``retention`` ago."""
        t = self._db.tables.inbox_dead_letter
        dealt_with = t.c.status.in_(("DISCARDED", "DONE", "COMPENSATED"))
        is_old = t.c.updated_at <= from_now(-self._settings.retention)
        return self._batches(OldRows(t, "status", dealt_with & is_old), self._delete_page)

    def delete_scheduled(self) -> Iterator[int]:
        """Delete scheduled events that were recorded or canceled at least ``retention`` ago."""
        t = self._db.tables.scheduled
        is_old = t.c.ended_at <= from_now(-self._settings.retention)
        # Delete and commit in one round trip, because the row locks can block the application's cancel() calls.
        return self._batches(OldRows(t, "ended", is_old), self._delete_page_in_one_trip)

    def delete_failures(self) -> Iterator[int]:
        """Delete the records of failed attempts that are older than ``inbox_retention``.

        An open dead letter keeps its record, which has its traceback.
        """
        t = self._db.tables.failure
        letters = self._db.tables.inbox_dead_letter
        d = letters.c
        is_open = (d.event_id == t.c.event_id, d.consumer == t.c.consumer, d.status.in_(("DEAD_LETTER", "PENDING")))
        open_letter = force_index(select(d.id).where(*is_open), letters, f"ix_{letters.name}_event").correlate(t)
        old = OldRows(t, "last", t.c.last_at <= from_now(-self._settings.inbox_retention))
        # The DELETE needn't check this again, and so lock dead letters: a closed one never reopens.
        return self._batches(old, lambda old, page: self._delete_page(old, page.where(~open_letter.exists())))

    def delete_blocks(self) -> Iterator[int]:
        """Delete the blocks that have ended or were lifted, once no copy in Redis can revive them."""
        t = self._db.tables.block
        has_ended = t.c.ends_at.is_(None) | (t.c.ends_at <= utc_now())
        has_no_copy = (t.c.kept_until <= utc_now()) & t.c.copy_due_at.is_(None)
        return self._batches(OldRows(t, "kept", has_ended & has_no_copy), self._delete_page)

    def delete_checkpoints(self) -> Iterator[int]:
        """Delete checkpoints that haven't changed for ``checkpoint_retention``.

        A channel with an open dead letter keeps its checkpoint, which tells whether a later event has been applied.

        A consumer's start position is a checkpoint that never changes, but it must be kept for as long as a repair
        could resend earlier events. For that reason, start positions are deleted only if ``sweep_outbox`` has finished.
        """
        t = self._db.tables.checkpoint
        is_inactive = t.c.updated_at <= from_now(-self._settings.checkpoint_retention)
        is_a_start = or_(*map(t.c.channel.contains, _STARTS_OF_CONSUMER))
        hold = max_hold_seconds(self._settings, max(self._keeps().values()))
        # Wait twice as long as the outbox keeps a row, because a repair resets the row's age.
        earlier_events_are_gone = t.c.updated_at <= _before(self._db.now(), 2 * hold)
        is_needless = ~is_a_start | earlier_events_are_gone if self._has_swept_outbox else ~is_a_start
        d = self._db.tables.inbox_dead_letter.c
        of_channel = (d.consumer == t.c.consumer, d.channel == t.c.channel)
        has_open_letter = (
            select(d.id).where(*of_channel, d.status.in_(("DEAD_LETTER", "PENDING"))).correlate(t).exists()
        )
        is_old = is_inactive & is_needless & ~has_open_letter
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
        # Recheck the age when deleting, because a new row may reuse one of these keys after a failover.
        statements = deletes_by_key(self._db.engine.dialect, old.table, old.keys(rows), old.is_old)
        return rows, sum(change_in_one_trip(self._db, "cleanup", *statements))


def _before(now: datetime, seconds: float) -> datetime:
    return now - timedelta(seconds=min(seconds, (now - BEGINNING).total_seconds()))


def _time_of(entry_id: str) -> datetime:
    try:
        return added_at(entry_id)
    except (ValueError, OverflowError):
        # Other programs may choose entry IDs that aren't timestamps.
        return BEGINNING


class OldRows:
    """Pages through the rows of ``table`` that match ``is_old``, using the index whose name ends with ``index``.

    Keyset pagination ensures that no row is read twice. Searching from the beginning for each page would reread the
    retained rows. During a long transaction, such as a nightly dump, it would also reread the index entries of all
    deleted rows, which the server can't purge until that transaction ends.
    """

    def __init__(self, table: Table, index: str, is_old: ColumnElement[bool]) -> None:
        self.table = table
        self.is_old = is_old
        self._index = f"ix_{table.name}_{index}"
        (indexed,) = (each.columns for each in table.indexes if each.name == self._index)
        # A secondary index implicitly ends with the primary key columns.
        self._order = [*indexed, *(column for column in table.primary_key if column.name not in indexed)]

    def page(self, last: Row[Any] | None, size: int) -> Select[Any]:
        """Build the query for the next page. ``last`` is the last row of the previous page."""
        page: Select[Any] = select(*self._order).where(self.is_old)
        if last is not None:
            page = page.where(_after(self._order, last))
        return force_index(page, self.table, self._index).order_by(*self._order).limit(size)

    def keys(self, rows: Sequence[Row[Any]]) -> list[list[Any]]:
        """Return the primary keys of a page's rows."""
        return [[getattr(row, column.name) for column in self.table.primary_key] for row in rows]


def _after(columns: Sequence[Column[Any]], values: Sequence[Any]) -> ColumnElement[bool]:
    """Express ``(a, b) > (1, 2)`` as ``a > 1 OR (a = 1 AND b > 2)``, because tuple comparisons don't use the index."""
    is_greater: ColumnElement[bool] = columns[0] > values[0]
    if len(columns) == 1:
        return is_greater
    is_equal: ColumnElement[bool] = columns[0] == values[0]
    return is_greater | (is_equal & _after(columns[1:], values[1:]))
