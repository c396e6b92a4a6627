"""Read published rows in the order in which they were marked, and store the loss check's progress through them."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, NamedTuple

import orjson
from sqlalchemy import ColumnElement, Connection, Row, Select, Table, bindparam, func, select, true, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.recovery.losses.shard_state import UNVERIFIED, Cursor, PublishedEntry, ShardState, Witness
from zzol_relay.recovery.losses.sql.stream_rows import StreamRows

PAGE = 1000
"""Rows per query."""
MAX_MARK_COMMIT_LAG = timedelta(minutes=3)
"""The longest possible delay between a row's marking timestamp, set by the UPDATE, and the commit.

The server ends the transaction within this time even if the client is frozen, because the ``connection`` module sets
lock wait and idle timeouts on each session.
"""

_MAX_MARKINGS_PER_QUERY = 200
_ROW_ID = 1
"""The ID of the only row in ``relay_check``."""


class Marking(NamedTuple):
    """A summary of the rows marked as published with the same timestamp, ``at``, typically by a single UPDATE.

    The other fields act as a checksum: they change when a row is added to or removed from the set.
    """

    at: datetime
    rows: int
    sum_of_ids: int
    last_id: int

    @classmethod
    def of(cls, at: datetime, ids: Collection[int]) -> Marking:
        return cls(at, len(ids), sum(ids), max(ids))

    def joined(self, rest: Marking) -> Marking:
        """Merge this marking with its remainder from the next page."""
        return Marking(self.at, self.rows + rest.rows, self.sum_of_ids + rest.sum_of_ids, rest.last_id)

    @property
    def cursor(self) -> Cursor:
        """The position of the marking's last row."""
        return Cursor(self.at, self.last_id)


@dataclasses.dataclass(frozen=True, slots=True)
class CheckProgress:
    """The loss check's progress as of ``now`` on the database clock.

    All rows up to ``checked`` have been looked up in Redis. Rows up to ``rechecked`` were checked a second time, once
    no marking in that range could still commit. ``version`` is incremented on every write, and is 0 before the first.
    """

    now: datetime
    version: int
    checked: Cursor
    rechecked: Cursor
    shards: Mapping[str, ShardState]


def read_progress(connection: Connection, database: Database, keys: Collection[str] | None = None) -> CheckProgress:
    """Read the check's progress, with the states of all shards or of those in ``keys``."""
    shard = database.tables.shard
    is_chosen = true() if keys is None else shard.c.stream_key.in_(sorted(keys))
    return _read_progress(connection, _select_progress(database.tables, is_chosen), select(shard).where(is_chosen))


def _select_progress(tables: Tables, is_chosen: ColumnElement[bool]) -> Select[Any]:
    """Build a query that returns one row per chosen shard, or a single row if there are no shards."""
    both = tables.check.outerjoin(tables.shard, is_chosen)
    return select(tables.check, tables.shard, utc_now().label("now")).select_from(both)


def _read_progress(connection: Connection, progress: Select[Any], only_shards: Select[Any]) -> CheckProgress:
    rows = connection.execute(progress).all()
    if not rows:
        # No check has been saved yet.
        now: datetime = connection.execute(select(utc_now())).scalar_one()
        start = Cursor(now - MAX_MARK_COMMIT_LAG)
        return CheckProgress(now, 0, start, start, _states(connection.execute(only_shards)))
    row = rows[0]
    now = row.now
    start = Cursor(now - MAX_MARK_COMMIT_LAG)
    shards = _states(rows)
    checked = Cursor(row.checked_at, row.checked_id)
    rechecked = Cursor(row.rechecked_at, row.rechecked_id)
    if checked.at > now:
        # The clock was set back, so rows marked since then sort before the cursor. Rewind to include them.
        checked = rechecked = min(start, rechecked)
    return CheckProgress(now, row.version, checked, rechecked, shards)


def mark_of(outbox: Table) -> Any:
    """Return a SQL expression for ``Witness.mark``, the last 12 hex digits of the event ID."""
    return func.lower(func.substr(func.hex(outbox.c.event_id), 21))


class VerificationStore:
    """Reads and writes ``relay_check`` and the states in ``relay_shard``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        # Build the statements of a round once, because that takes longer than running them.
        check = database.tables.check
        shard = database.tables.shard
        self._progress = _select_progress(database.tables, true())
        self._shards = select(shard)
        self._update_check = update(check).where(check.c.id == _ROW_ID, check.c.version == bindparam("old_version"))
        self._update_shard = update(shard).where(shard.c.stream_key == bindparam("key"))
        t = database.tables.outbox
        # PyMySQL decodes each column in Python, so fetching a single JSON column is much faster.
        fields = func.json_array(t.c.id, t.c.stream_key, t.c.stream_entry_id, mark_of(t), t.c.due_at)
        # The OR condition can't use the index, so the >= condition provides the lower bound for the range scan.
        between = (
            t.c.status == Status.PUBLISHED.value,
            t.c.due_at >= bindparam("at"),
            (t.c.due_at > bindparam("at")) | (t.c.id > bindparam("row_id")),
            t.c.due_at <= bindparam("until"),
        )
        self._rows = database.tables.by_due(select(fields).where(*between)).limit(bindparam("size"))
        tally = func.json_array(t.c.due_at, func.count(), func.sum(t.c.id), func.max(t.c.id))
        by_time = database.tables.by_due(select(tally).where(*between)).group_by(t.c.due_at)
        self._markings = by_time.order_by(None).order_by(t.c.due_at).limit(_MAX_MARKINGS_PER_QUERY)
        self._stream_rows = StreamRows(database)
        in_ids = t.c.id.in_(bindparam("ids", expanding=True))
        self._rows_by_id = database.tables.by_id(select(fields).where(in_ids, *between))
        self._marked_at = select(t.c.due_at).where(
            t.c.id == bindparam("row_id"),
            t.c.status == Status.PUBLISHED.value,
            t.c.stream_entry_id == bindparam("entry_id"),
        )

    def read(self) -> CheckProgress:
        return self._db.run_autocommit("loss_check", lambda each: _read_progress(each, self._progress, self._shards))

    def published(self, after: Cursor, until: datetime, size: int = PAGE) -> Iterator[list[PublishedEntry]]:
        """Yield non-empty pages of the rows that follow the cursor ``after`` and were marked up to ``until``."""
        while after.at <= until:
            page = [PublishedEntry(*fields) for fields in self._read_between(self._rows, after, until, size=size)]
            if page:
                yield page
            if len(page) < size:
                return
            after = page[-1].cursor

    def published_in(
        self, starts: Mapping[str, datetime], until: datetime, size: int = PAGE
    ) -> Iterator[list[PublishedEntry]]:
        """Yield pages of the rows marked between each stream's start time and ``until``.

        The pages may include other rows too, but no row twice. ``StreamRows`` keeps the cost from growing with other
        streams' traffic.
        """
        read_by_id: set[int] = set()
        for stream in sorted(starts, key=starts.__getitem__):
            start = Cursor(starts[stream])
            ids = self._stream_rows.ids_if_fewer(stream, start.at, until)
            if ids is None:
                # This scan also covers the remaining streams, because they start later.
                for page in self.published(start, until, size):
                    yield [row for row in page if row.id not in read_by_id]
                return
            for some in batched(ids, PAGE):
                found = self._read_between(self._rows_by_id, start, until, ids=some)
                yield [PublishedEntry(*fields) for fields in found]
            read_by_id.update(ids)

    def markings(self, after: Cursor, until: datetime) -> Iterator[list[Marking]]:
        """Yield the same rows as ``published``, summarized as markings. This query reads only the index."""
        while after.at <= until:
            found = self._read_between(self._markings, after, until)
            page = [Marking(datetime.fromisoformat(at), *tally) for at, *tally in found]
            if page:
                yield page
            if len(page) < _MAX_MARKINGS_PER_QUERY:
                return
            after = page[-1].cursor

    def marked_at(self, row_id: int, entry_id: str) -> datetime | None:
        """Return when the row was marked as published, or None if it isn't currently published with this entry ID."""
        values = {"row_id": row_id, "entry_id": entry_id}
        return self._db.run_autocommit("loss_check", lambda each: each.execute(self._marked_at, values).scalar())

    def _read_between(self, query: Select[Any], after: Cursor, until: datetime, **others: object) -> Any:
        values = {"at": after.at, "row_id": after.id, "until": until, **others}
        rows = self._db.run_autocommit("loss_check", lambda connection: connection.execute(query, values).all())
        return orjson.loads(f"[{','.join(row[0] for row in rows)}]")

    def save(self, old: CheckProgress, new: CheckProgress) -> bool:
        """Save the changes. Return False if another process has saved since ``old`` was read.

        Cursors and witnesses are saved atomically, because a witness only covers the rows that were looked up with it.
        """
        check = self._db.tables.check
        shard = self._db.tables.shard
        changed = {key: state for key, state in new.shards.items() if state != old.shards.get(key)}
        if old.version and not changed and (old.checked, old.rechecked) == (new.checked, new.rechecked):
            return True
        values = {
            "version": old.version + 1,
            "checked_at": new.checked.at,
            "checked_id": new.checked.id,
            "rechecked_at": new.rechecked.at,
            "rechecked_id": new.rechecked.id,
        }

        def work(connection: Connection) -> bool:
            if not old.version:
                connection.execute(check.insert().values(id=_ROW_ID, **values))
            elif not connection.execute(self._update_check, {**values, "old_version": old.version}).rowcount:
                return False
            for key in sorted(changed.keys() - old.shards.keys()):
                # A process running an earlier release may insert the same row.
                with suppress(IntegrityError), connection.begin_nested():
                    connection.execute(shard.insert().values(stream_key=key, epoch=""))
            if changed:
                rows = [{"key": key, **_columns(changed[key])} for key in sorted(changed)]
                connection.execute(self._update_shard, rows)
            return True

        try:
            return self._db.run("loss_check", work)
        except IntegrityError:
            return False


def _states(rows: Iterable[Row[Any]]) -> dict[str, ShardState]:
    return {row.stream_key: _state(row) for row in rows if row.stream_key is not None}


def _state(row: Row[Any]) -> ShardState:
    witness = UNVERIFIED if row.witness is None else Witness(*row.witness.split())
    groups = orjson.loads(row.group_names or b"[]")
    # Earlier releases and resharding store a list of group names instead of an object. Earlier releases can read the
    # object too, because they only use its keys.
    needs = groups if isinstance(groups, dict) else dict.fromkeys(groups, "")
    left_out = tuple(map(tuple, orjson.loads(row.left_out or b"[]")))
    bounds = row.kept_from or "", row.given_up_until or ""
    return ShardState(row.epoch, witness, *bounds, needs, row.doubted_at, left_out)


def _columns(state: ShardState) -> dict[str, Any]:
    return {
        "epoch": state.epoch,
        "witness": " ".join(state.witness),
        "kept_from": state.kept_from,
        "given_up_until": state.given_up_until,
        "left_out": orjson.dumps(state.left_out),
        "group_names": orjson.dumps(dict(state.needs)),
        "doubted_at": state.doubted_at,
    }
