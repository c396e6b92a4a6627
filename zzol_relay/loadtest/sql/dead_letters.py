"""Count the dead letters that appear during a load test, without reading their payloads."""

from __future__ import annotations

from sqlalchemy import func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status


class NewDeadLetters:
    """Counts the consumer and outbox dead letters whose rows were inserted after this object was created."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._last_ids = {
            table: database.read("loadtest", select(func.max(table.c.id)))[0][0] or 0
            for table in (database.tables.inbox_dead_letter, database.tables.outbox)
        }

    def count(self) -> int:
        total = 0
        for table, last_id in self._last_ids.items():
            query = select(func.count()).where(table.c.id > last_id, table.c.status == Status.DEAD_LETTER.value)
            total += self._database.read("loadtest", query)[0][0]
        return total
