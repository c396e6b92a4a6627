"""Stage ``record_at_commit()`` events in the caller's transaction until they are moved to the outbox.

An in-memory list wouldn't work, because it would survive a savepoint rollback issued in raw SQL, or a deadlock that the
application catches. Instead, each event is staged as a row in ``outbox_scheduled``. This doesn't lock the channel, and
the server rolls the row back along with the application's changes. Just before the commit, the surviving rows are
deleted and their events are recorded.

Staging costs one extra statement per event and one per transaction. If the application has run any statement since
staging the first event, one more query is needed to find out which rows have survived.

A staged row is a valid scheduled event that is already due. If a statement such as ``COMMIT`` or ``CREATE TABLE``
commits without the relay's knowledge, the ``scheduled`` job records the event, so nothing is lost.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, Select, bindparam, select
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.foreign_session import on_latest
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.errors import RecordingError
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id
from zzol_relay.outbox.scheduled.sql.store import scheduled_values
from zzol_relay.outbox.sql.prepared import PreparedSql


class StagingStore:
    """Stages events until the commit. All statements run in the caller's transaction."""

    def __init__(self, tables: Tables) -> None:
        table = tables.scheduled
        self._table = table
        self._insert = PreparedSql(table.insert().values(created_at=utc_now(), due_at=utc_now()))
        # Force a key lookup. At SERIALIZABLE every read takes locks, so a scan would block on other transactions' rows.
        self._find = select(table.c.event_id).where(table.c.id.in_(bindparam("ids", expanding=True)))
        for dialect in ("mysql", "mariadb"):
            self._find = self._find.with_hint(table, "FORCE INDEX (PRIMARY)", dialect)
        self._find_staged = self._find.where(table.c.ended_at.is_(None))
        self._in_outbox = select(tables.outbox.c.id).where(tables.outbox.c.event_id == bindparam("given"))

    def refuse_known(self, connection: Connection, event_id: uuid.UUID) -> None:
        """Raise ``InvalidEventError`` now if the event ID is already in the outbox, rather than at the commit."""
        if bytes_safe(connection).execute(self._in_outbox, {"given": event_id.bytes}).first() is not None:
            raise repeated_id(event_id, IN_OUTBOX)

    def add(self, connection: Connection, row: OutgoingEvent) -> int:
        """Stage an event that already has its ID and timestamp. Return the row ID."""
        try:
            return int(self._insert.execute(connection, scheduled_values(row)).lastrowid)
        except StatementError as error:
            # Keep the payload, which is one of the parameters, out of the application's logs.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_id(row.event_id, "was recorded or scheduled before; use a new id") from error
            raise

    def present(self, connection: Connection, row_ids: Sequence[int]) -> set[uuid.UUID]:
        """Return the event IDs of the given rows that are still staged."""
        return _event_ids(connection, self._find_staged, row_ids)

    def take(self, connection: Connection, row_ids: Mapping[uuid.UUID, int]) -> set[uuid.UUID]:
        """Delete the given rows, and return the IDs of the events that were still staged.

        The caller must leave out rows that were rolled back.
        """
        ids = list(row_ids.values())
        deleted = 0
        for some in batched(ids, MAX_KEYS):
            deleted += connection.exec_driver_sql(self._delete_sql(connection, some)).rowcount
        if deleted == len(ids):
            return set(row_ids)
        # A raw COMMIT has let the scheduled job record some of the events. That job leaves their rows in place, so
        # the missing rows are the ones that were just deleted.
        taken = row_ids.keys() - _event_ids(connection, self._find, ids)
        if len(taken) != deleted:
            raise RecordingError(
                "rows of record_at_commit() have vanished during the commit; does another task use this connection?"
                " Nothing was committed"
            )
        return taken

    def _delete_sql(self, connection: Connection, row_ids: Sequence[int]) -> str:
        table = connection.dialect.identifier_preparer.format_table(self._table)
        where = f"WHERE id IN ({','.join(map(str, row_ids))}) AND ended_at IS NULL"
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


def _event_ids(connection: Connection, find: Select[bytes], row_ids: Sequence[int]) -> set[uuid.UUID]:
    event_ids: set[uuid.UUID] = set()
    for some in batched(row_ids, MAX_KEYS):
        # Ignore the application's schema_translate_map, to match the INSERT and DELETE, which are sent as raw SQL.
        found = connection.scalars(find, {"ids": some}, execution_options={"schema_translate_map": None})
        event_ids.update(uuid.UUID(bytes=bytes(event_id)) for event_id in found)
    return event_ids
