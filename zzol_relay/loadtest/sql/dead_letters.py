"""Count the dead letters that appear during a load test, without reading their payloads."""

from __future__ import annotations

from collections import Counter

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

    def by_channel(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for table, last_id in self._last_ids.items():
            c = table.c
            query = select(c.channel, func.count()).where(c.id > last_id, c.status == Status.DEAD_LETTER.value)
            for channel, count in self._database.read("loadtest", query.group_by(c.channel)):
                counts[channel] += count
        return counts
