"""Checks whether an event has just become due. This runs 40 to 500 times per second, so it has to be cheap."""

from __future__ import annotations

import time
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.exc import OperationalError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_missing_table
from zzol_relay.base.database.dialect import from_now, utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.outbox.sql.poller.parking import Hold

_LOOKBACK_SECONDS = 2.0
"""How far back the query reads. Older rows are left to the regular poll. During a long transaction, such as a dump, the
server keeps the index entries of all finished rows, and a search without this limit would read them all."""
_RECONNECT_SECONDS = 60.0
"""The connection's lifetime. After a failover, a connection that only reads would stay with the old primary."""


class WakeQuery:
    """One read of two indexes, without a lock. Not thread-safe.

    It is a prepared statement on a connection of its own. Through the pool it would take twice the CPU.
    """

    def __init__(self, database: Database) -> None:
        self._db = database
        self._connection: Any = None
        self._holds: tuple[Hold, ...] = ()
        self._until = 0.0

    def due(self, holds: tuple[Hold, ...]) -> tuple[bool, bool]:
        """Whether an outbox row is due that none of ``holds`` covers, and whether a scheduled event is."""
        try:
            if holds != self._holds or time.monotonic() >= self._until:
                self._open(holds)
            self._cursor.execute("EXECUTE zzol_probe")
            (none,) = self._cursor.fetchone()
        except self._db.engine.dialect.loaded_dbapi.Error as error:
            self.close()
            wrapped = OperationalError(None, None, error)
            raise (self._db.not_migrated() if is_missing_table(wrapped) else wrapped) from error
        return not none & 1, not none & 2

    def close(self) -> None:
        """The next ``due`` connects again."""
        self._db.close_dedicated(self._connection)
        self._connection = None
        self._until = 0.0

    def _open(self, holds: tuple[Hold, ...]) -> None:
        self.close()
        self._connection = self._db.open_dedicated()
        self._connection.autocommit(True)
        self._cursor = self._connection.cursor()
        self._cursor.execute("PREPARE zzol_probe FROM %s", (self._compile(holds),))
        self._holds = holds
        self._until = time.monotonic() + _RECONNECT_SECONDS

    def _compile(self, holds: tuple[Hold, ...]) -> str:
        tables = self._db.tables
        outbox = tables.outbox.c
        recent = (from_now(-_LOOKBACK_SECONDS), utc_now())
        # The server answers MIN from the index, without making a plan.
        rows: Any = select(func.min(outbox.due_at)).where(outbox.status == Status.PENDING.value)
        rows = rows.where(*(~hold.covers(tables.outbox) for hold in holds))
        rows = tables.by_due(rows.where(outbox.due_at.between(*recent))).order_by(None)
        scheduled = select(func.min(tables.scheduled.c.due_at)).where(tables.scheduled.c.due_at.between(*recent))
        none = func.isnull(rows.scalar_subquery()) + 2 * func.isnull(scheduled.scalar_subquery())
        return str(select(none.label("n")).compile(self._db.engine, compile_kwargs={"literal_binds": True}))
