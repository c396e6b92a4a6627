"""Keeps the events of ``record_at_commit()`` in the caller's transaction, until they go to the outbox.

A list in memory would not do. It would survive a savepoint that is rolled back in SQL, and a deadlock that the
application catches. So each event waits as a row of ``outbox_scheduled``, which locks no channel, and the server undoes
that row together with the application's own. Right before the commit, the rows that are left are taken out again.
That costs one more statement for each event, and one for each transaction. If the application has sent anything since
the first of these events, one read finds out which rows are left.

The row is a complete scheduled event that is due. If a statement such as ``COMMIT`` or ``CREATE TABLE`` commits without
us, the poller records the event, and nothing is lost.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, Select, bindparam, select
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS
from zzol_relay.base.database.connections.foreign_session import on_latest
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import RecordingError
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id
from zzol_relay.outbox.scheduled.sql.store import scheduled_values
from zzol_relay.outbox.sql.prepared import PreparedSql


class WaitingEvents:
    """Stages events until the commit. All statements run in the caller's transaction."""

    def __init__(self, tables: Tables) -> None:
        table = tables.scheduled
        self._table = table
        self._insert = PreparedSql(table.insert().values(created_at=utc_now(), due_at=utc_now()))
        # At SERIALIZABLE each read locks. So a scan would wait for the events of other transactions.
        self._find = select(table.c.event_id).where(table.c.id.in_(bindparam("ids", expanding=True)))
        for dialect in ("mysql", "mariadb"):
            self._find = self._find.with_hint(table, "FORCE INDEX (PRIMARY)", dialect)
        self._find_waiting = self._find.where(table.c.ended_at.is_(None))
        self._in_outbox = select(tables.outbox.c.id).where(tables.outbox.c.event_id == bindparam("given"))

    def refuse_known(self, connection: Connection, event_id: uuid.UUID) -> None:
        """Raise ``InvalidEventError`` now for an id that the outbox would refuse at the commit."""
        if connection.execute(self._in_outbox, {"given": event_id.bytes}).first() is not None:
            raise repeated_id(event_id, IN_OUTBOX)

    def add(self, connection: Connection, row: OutgoingEvent) -> int:
        """Stage a completed event. Returns the id of its row."""
        try:
            return int(self._insert.execute(connection, scheduled_values(row)).lastrowid)
        except StatementError as error:
            # The application will log this error, and the payload is among the parameters.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_id(row.event_id, "was recorded or scheduled before; use a new id") from error
            raise

    def present(self, connection: Connection, row_ids: Sequence[int]) -> set[uuid.UUID]:
        """The event ids of those of these rows that still wait."""
        return _event_ids(connection, self._find_waiting, row_ids)

    def take(self, connection: Connection, row_ids: Mapping[uuid.UUID, int]) -> set[uuid.UUID]:
        """Delete the rows of these events, none of which was rolled back. Returns the events that still waited."""
        ids = list(row_ids.values())
        deleted = 0
        for some in batched(ids, MAX_KEYS):
            deleted += connection.exec_driver_sql(self._delete(connection, some)).rowcount
        if deleted == len(ids):
            return set(row_ids)
        # After a COMMIT in SQL, the poller has recorded some of them. It leaves their rows, and we have deleted ours.
        taken = row_ids.keys() - _event_ids(connection, self._find, ids)
        if len(taken) != deleted:
            raise RecordingError(
                "rows of record_at_commit() have vanished during the commit; does another task use this connection?"
                " Nothing was committed"
            )
        return taken

    def _delete(self, connection: Connection, row_ids: Sequence[int]) -> str:
        table = connection.dialect.identifier_preparer.format_table(self._table)
        where = f"WHERE id IN ({','.join(map(str, row_ids))}) AND ended_at IS NULL"
        if connection.dialect.name == "sqlite":
            return f"DELETE FROM {table} {where}"  # noqa: S608
        # Through the index of ``ended_at``, or by a scan, the server would lock the gaps where other transactions
        # insert. Only the syntax for several tables takes a hint.
        return f"{_unchecked(connection)}DELETE {table} FROM {table} FORCE INDEX (PRIMARY) {where}"


def _unchecked(connection: Connection) -> str:
    """The prefix for our DELETE. With ``sql_safe_updates``, MariaDB refuses a list of keys in this syntax."""
    if not getattr(connection.dialect, "is_mariadb", False):
        return ""
    if on_latest(connection):
        return "SET STATEMENT sql_safe_updates = 0, innodb_snapshot_isolation = OFF FOR "
    return "SET STATEMENT sql_safe_updates = 0 FOR "


def _event_ids(connection: Connection, find: Select[bytes], row_ids: Sequence[int]) -> set[uuid.UUID]:
    event_ids: set[uuid.UUID] = set()
    for some in batched(row_ids, MAX_KEYS):
        # The INSERT and the DELETE are sent as text, so the application's map does not apply to them either.
        found = connection.scalars(find, {"ids": some}, execution_options={"schema_translate_map": None})
        event_ids.update(uuid.UUID(bytes=bytes(event_id)) for event_id in found)
    return event_ids
