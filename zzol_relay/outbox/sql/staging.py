"""Stage recorded events in the caller's transaction until they are moved to the outbox.

An event that is only in memory would survive a savepoint rollback issued in raw SQL, or a deadlock that the application
catches. Before the application's next statement, the event is therefore staged as a row in ``outbox_scheduled``. This
doesn't lock the channel, and the server rolls the row back along with the application's changes. Just before the
commit, the surviving rows are deleted and their events are recorded.

A staged row is a valid scheduled event that is already due. If a stored procedure commits without the relay's
knowledge, the ``scheduled`` job records the event, so nothing is lost.

On MySQL, we choose the rows' IDs, because generating one would change the application's ``LAST_INSERT_ID()``. They
rise with the time, like generated ones, because deleting the first row of a page also locks the gap before it.
"""

from __future__ import annotations

import dataclasses
import secrets
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from typing import Any

from sqlalchemy import Connection, select
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS
from zzol_relay.base.database.connections.foreign_session import on_latest, row_locks_only
from zzol_relay.base.database.connections.interrupted import OutOfStepError
from zzol_relay.base.database.connections.lookups import Lookups
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import RecordingError
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id
from zzol_relay.outbox.scheduled.sql.store import MIN_TIMER_ID, scheduled_values
from zzol_relay.outbox.sql.prepared import PreparedSql
from zzol_relay.outbox.sql.writer import OutboxWriter

_TIME_BITS = 36
_RANDOM_BITS = 26
"""A row ID is the time in microseconds, which wraps after 19 hours, followed by random bits."""
_MAX_ROWS_PER_TRANSACTION = 2**32
_MIN_ROW_ID = MIN_TIMER_ID - _MAX_ROWS_PER_TRANSACTION - 2 ** (_TIME_BITS + _RANDOM_BITS)


@dataclasses.dataclass(slots=True)
class StagedEvent:
    row: OutgoingEvent
    row_id: int
    was_taken: bool = False
    """Whether we have deleted the row. Rolling back to a savepoint can bring it back."""


@dataclasses.dataclass(slots=True)
class Staged:
    """What one transaction has staged. The rows may have been rolled back since."""

    events: dict[uuid.UUID, StagedEvent] = dataclasses.field(default_factory=dict)
    """In the order of recording."""
    row_ids: dict[str, range] = dataclasses.field(default_factory=dict)
    """For each channel, a range that includes the IDs of all its rows."""
    last_row_id: int = _MIN_ROW_ID

    def next_row_id(self) -> int:
        now = time.time_ns() // 1000 % 2**_TIME_BITS
        # Don't use ``random``, which the application may have seeded.
        row_id = _MIN_ROW_ID + (now << _RANDOM_BITS) + secrets.randbits(_RANDOM_BITS)
        # The IDs are the order of the events, even if the clock goes back.
        self.last_row_id = max(row_id, self.last_row_id + 1)
        return self.last_row_id

    def add(self, row: OutgoingEvent, row_id: int) -> None:
        # An earlier event with this ID must have been rolled back. Remove it so that the new event goes last.
        self.events.pop(row.event_id, None)
        self.events[row.event_id] = StagedEvent(row, row_id)
        known = self.row_ids.get(row.event.channel, range(row_id, row_id))
        self.row_ids[row.event.channel] = range(min(known.start, row_id), max(known.stop, row_id + 1))


class StagingStore:
    """Stages events until the commit. ``lookups`` is None on SQLite."""

    def __init__(self, tables: Tables, writer: OutboxWriter, lookups: Lookups | None) -> None:
        self._table = tables.scheduled
        self._writer = writer
        self._lookups = lookups
        self._insert = PreparedSql(self._table.insert().values(created_at=utc_now(), due_at=utc_now()))

    def can_stage(self, connection: Connection, event_ids: Sequence[uuid.UUID]) -> bool:
        """Check the IDs that a caller has chosen. Raise ``InvalidEventError`` if one is committed in the outbox.

        Return False if only an INSERT into the outbox can decide, because an uncommitted or scheduled event has the ID.
        """
        if self._lookups is None:
            return False

        def in_outbox(own: Connection) -> Collection[uuid.UUID]:
            return self._writer.row_ids(own, event_ids)

        def is_known(own: Connection) -> bool:
            return self._writer.is_any_known(own, event_ids)

        if not self._lookups.read(connection, is_known, "READ UNCOMMITTED"):
            return True
        if committed := self._lookups.read(connection, in_outbox, "READ COMMITTED"):
            raise repeated_id(next(iter(committed)), IN_OUTBOX)
        return False

    def add(self, connection: Connection, rows: Sequence[OutgoingEvent], staged: Staged) -> None:
        """Stage events that already have their IDs and timestamps."""
        for group in self._writer.groups(connection, rows):
            values = [scheduled_values(row) for row in group]
            if connection.dialect.name == "sqlite":
                # SQLite would number the next timer after a row ID of our choice.
                staged.add(group[0], self._insert_group(connection, group, values))
                continue
            for row, its_values in zip(group, values, strict=True):
                its_values["id"] = staged.next_row_id()
                staged.add(row, its_values["id"])
            self._insert_group(connection, group, values)

    def _insert_group(self, connection: Connection, rows: Sequence[OutgoingEvent], values: list[dict[str, Any]]) -> int:
        try:
            if len(rows) == 1:
                reply = self._insert.execute(connection, values[0], row_locks_only(connection))
            else:
                reply = self._insert.insert_all(connection, values, row_locks_only(connection))
        except StatementError as error:
            # Keep the payloads, which are among the parameters, out of the application's logs.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                which = "" if len(rows) == 1 else "or the ID of an event recorded right after it "
                raise repeated_id(rows[0].event_id, f"{which}was scheduled meanwhile; use a new id") from error
            raise
        if reply.rowcount != len(rows) or not reply.lastrowid:
            raise OutOfStepError
        return int(reply.lastrowid)

    def survivors(self, connection: Connection, staged: Sequence[StagedEvent]) -> list[StagedEvent]:
        """Return the events whose rows still exist. This read starts the snapshot, so use it only at the commit."""
        # At SERIALIZABLE, looking for a deleted row in the transaction would take a gap lock.
        if any(each.was_taken for each in staged):
            return self.survivors_so_far(connection, staged)
        return self._survivors(connection, staged)

    def _survivors(self, connection: Connection, staged: Sequence[StagedEvent]) -> list[StagedEvent]:
        found = self._row_ids(connection, staged)
        # The row ID must match too, because any transaction may have reused the event ID after a rollback.
        return [each for each in staged if found.get(each.row.event_id) == each.row_id]

    def survivors_so_far(self, connection: Connection, staged: Sequence[StagedEvent]) -> list[StagedEvent]:
        """Like ``survivors``, but leave the transaction's snapshot alone."""
        return self._look_up(connection, lambda own: self._survivors(own, staged))

    def survivors_in(self, connection: Connection, staged: Staged, channels: Collection[str]) -> list[StagedEvent]:
        """Like ``survivors_so_far``, for all events of these channels. It reads only the rows that still exist."""
        wanted = [channel for channel in channels if channel in staged.row_ids]
        c = self._table.c

        def read(own: Connection) -> list[StagedEvent]:
            survivors = []
            for channel in wanted:
                ids = staged.row_ids[channel]
                in_range = select(c.id, c.event_id).where(c.id.between(ids[0], ids[-1]), c.channel == channel)
                for row in own.execute(in_range.order_by(c.id).limit(len(ids))):
                    each = staged.events.get(uuid.UUID(bytes=bytes(row.event_id)))
                    if each is not None and each.row_id == row.id:
                        survivors.append(each)
            return survivors

        return self._look_up(connection, read) if wanted else []

    def _look_up(self, connection: Connection, read: Callable[[Connection], list[StagedEvent]]) -> list[StagedEvent]:
        return read(connection) if self._lookups is None else self._lookups.read(connection, read, "READ UNCOMMITTED")

    def take(self, connection: Connection, survivors: Sequence[StagedEvent]) -> list[OutgoingEvent]:
        """Delete the rows, and return copies of the events that were still staged.

        The caller must leave out rows that were rolled back, because deleting them would take a gap lock.
        """
        for each in survivors:
            each.was_taken = True
        deleted = 0
        for some in batched(survivors, MAX_KEYS):
            deleted += connection.exec_driver_sql(self._delete_sql(connection, some)).rowcount
        if deleted != len(survivors):
            # A hidden COMMIT has let the scheduled job record some of the events. That job leaves their rows in place,
            # so the missing rows are the ones that were just deleted.
            remaining = self._row_ids(connection, survivors)
            survivors = [each for each in survivors if each.row.event_id not in remaining]
        if deleted != len(survivors):
            raise RecordingError(
                "recorded events have vanished during the commit; does another task use this connection? Nothing was"
                " committed"
            )
        return [dataclasses.replace(each.row) for each in survivors]

    def _row_ids(self, connection: Connection, staged: Sequence[StagedEvent]) -> dict[uuid.UUID, int]:
        return self._writer.row_ids(connection, [each.row.event_id for each in staged], self._table)

    def _delete_sql(self, connection: Connection, staged: Sequence[StagedEvent]) -> str:
        table = connection.dialect.identifier_preparer.format_table(self._table)
        where = f"WHERE id IN ({','.join(str(each.row_id) for each in staged)}) AND ended_at IS NULL"
        if connection.dialect.name == "sqlite":
            return f"DELETE FROM {table} {where}"  # noqa: S608
        # Force the primary key. A table scan or the ``ended_at`` index would take gap locks that block other
        # transactions' inserts. Only the multi-table DELETE syntax accepts an index hint.
        return f"{_delete_prefix(connection)}DELETE {table} FROM {table} FORCE INDEX (PRIMARY) {where}"


def _delete_prefix(connection: Connection) -> str:
    """Return a prefix that disables ``sql_safe_updates``, under which MariaDB rejects this multi-table DELETE."""
    if not getattr(connection.dialect, "is_mariadb", False):
        return ""
    if on_latest(connection):
        return "SET STATEMENT sql_safe_updates = 0, innodb_snapshot_isolation = OFF FOR "
    return "SET STATEMENT sql_safe_updates = 0 FOR "
