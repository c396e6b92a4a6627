"""Keeps the events of ``record_at_commit()`` in the caller's transaction, until they go to the outbox.

A list in memory would not do. It would survive a savepoint that is rolled back in SQL, and a deadlock that the
application catches. So each event waits as a row of ``outbox_scheduled``, which locks no channel, and the server undoes
that row together with the application's own. Right before the commit, the rows that are left are taken out again.
That costs two more statements for each event, and one for each transaction.

The row is a complete scheduled event that is due. If a statement such as ``COMMIT`` or ``CREATE TABLE`` commits without
us, the poller records the event, and nothing is lost.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, bindparam, delete, select
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import IN_OUTBOX, repeated_id
from zzol_relay.outbox.scheduled.sql.store import scheduled_values

_MAX_IDS = 1000
"""Row ids in one ``IN (...)``. With very many, MySQL would read the whole table."""


class WaitingEvents:
    """Stages events until the commit. All statements run in the caller's transaction."""

    def __init__(self, tables: Tables) -> None:
        table = tables.scheduled
        still_waits = table.c.ended_at.is_(None)
        self._insert = table.insert().values(created_at=utc_now(), due_at=utc_now())
        # At SERIALIZABLE each read locks. So a scan would wait for the events of other transactions.
        self._find = select(table.c.event_id).where(table.c.id.in_(bindparam("ids", expanding=True)), still_waits)
        for dialect in ("mysql", "mariadb"):
            self._find = self._find.with_hint(table, "FORCE INDEX (PRIMARY)", dialect)
        self._delete = delete(table).where(table.c.id == bindparam("row_id"), still_waits)
        self._in_outbox = select(tables.outbox.c.id).where(tables.outbox.c.event_id == bindparam("given"))

    def refuse_known(self, connection: Connection, event_id: uuid.UUID) -> None:
        """Raise ``InvalidEventError`` now for an id that the outbox would refuse at the commit."""
        if connection.execute(self._in_outbox, {"given": event_id.bytes}).first() is not None:
            raise repeated_id(event_id, IN_OUTBOX)

    def add(self, connection: Connection, row: OutgoingEvent) -> int:
        """Stage a completed event. Returns the id of its row."""
        try:
            return int(connection.execute(self._insert, scheduled_values(row)).lastrowid)
        except StatementError as error:
            # The application will log this error, and the payload is among the parameters.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_id(row.event_id, "was recorded or scheduled before; use a new id") from error
            raise

    def present(self, connection: Connection, row_ids: Sequence[int]) -> set[uuid.UUID]:
        """The event ids of those of these rows that still wait."""
        present: set[uuid.UUID] = set()
        for some in batched(row_ids, _MAX_IDS):
            found = connection.scalars(self._find, {"ids": some})
            present.update(uuid.UUID(bytes=bytes(event_id)) for event_id in found)
        return present

    def take(self, connection: Connection, row_ids: Mapping[uuid.UUID, int]) -> set[uuid.UUID]:
        """Delete the rows of these events. Returns the events that still had one."""
        # Read first, without locks. To delete a row that was rolled back would lock its gap, and stop other inserts.
        present = self.present(connection, list(row_ids.values()))
        taken = set()
        # One at a time. For a list of ids, MySQL may scan a small table, and wait for the rows of other transactions.
        for event_id, row_id in row_ids.items():
            if event_id in present and connection.execute(self._delete, {"row_id": row_id}).rowcount == 1:
                taken.add(event_id)
        return taken
