"""Deletes old rows."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from sqlalchemy import BindParameter, Connection, Table, bindparam, delete, or_, select

from zzol_relay.core.lifecycle import SETTLED
from zzol_relay.database.app.durable_streams import DurableStore
from zzol_relay.database.dialect import from_now, utc_now
from zzol_relay.database.servers.connection import Database
from zzol_relay.database.servers.one_trip import change_in_one_trip
from zzol_relay.settings import Settings

__all__ = ["CleanupStore"]

_SETTLED = sorted((status.value for status in SETTLED), reverse=True)
"""PUBLISHED first, because nearly all rows are published."""
_BEGINNING = datetime(2000, 1, 1)


class CleanupStore:
    """Each method runs once; ``zzol_relay.outbox`` decides when."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings
        t = database.tables.outbox
        old = t.c.status == bindparam("status"), t.c.due_at <= from_now(-settings.retention)
        behind = t.c.due_at >= bindparam("from"), or_(t.c.due_at > bindparam("from"), t.c.id > bindparam("from_id"))
        chosen: Any = select(t.c.id, t.c.due_at, t.c.channel, utc_now().label("now")).where(*old, *behind)
        self._old_settled = database.tables.by_due(chosen.limit(bindparam("room")))
        ids: BindParameter[int] = bindparam("ids", expanding=True, literal_execute=True)
        self._delete_settled = delete(t).where(t.c.id.in_(ids), *old)
        self._durable = DurableStore(database)
        self._read_until: dict[str, tuple[datetime, int]] = {}

    def delete_settled(self) -> int:
        """Delete up to ``cleanup_batch`` published or discarded rows older than ``retention`` and than their stream's
        ``keep``; returns the count. It may find only kept rows: then ``more_settled`` says whether to go on.

        Each batch starts where the last one ended. A search from the beginning would read the kept rows again, and also
        the index entries of deleted rows, which the server keeps during a long transaction such as a nightly dump.
        """
        keeps, batch = self._durable.keeps(), self._settings.cleanup_batch
        deleted = 0
        for status in _SETTLED:
            count, more = self._delete_page(status, batch - deleted, keeps)
            deleted += count
            if more:
                return deleted
        self._read_until = {}
        return deleted

    def more_settled(self) -> bool:
        """Whether ``delete_settled`` has stopped before the last old row."""
        return bool(self._read_until)

    def _delete_page(self, status: str, room: int, keeps: dict[str, float]) -> tuple[int, bool]:
        """Read the next ``cleanup_batch`` old rows, and delete up to ``room``. Returns how many, and if more follow."""
        batch = self._settings.cleanup_batch
        due_at, row_id = self._read_until.get(status, (_BEGINNING, 0))
        page = {"status": status, "room": batch, "from": due_at, "from_id": row_id}

        def expired(row: Any) -> bool:
            return bool((row.now - row.due_at).total_seconds() >= keeps.get(row.channel.partition(":")[0], 0))

        def work(connection: Connection) -> tuple[int, Any, bool]:
            rows = connection.execute(self._old_settled, page).all()
            chosen = [row for row in rows if expired(row)][:room]
            ids = {"status": status, "ids": [row.id for row in chosen]}
            count = connection.execute(self._delete_settled, ids).rowcount if chosen else 0
            if len(chosen) == room:
                return count, chosen[-1], True
            return count, rows[-1] if rows else None, len(rows) == batch

        count, last, more = self._db.run("cleanup", work)
        if last is not None:
            self._read_until[status] = last.due_at, last.id
        return count, more

    def delete_audited(self) -> int:
        """Delete up to ``cleanup_batch`` audit entries older than ``audit_retention``; returns the count."""
        t = self._db.tables.audit
        return self._delete_old(t, t.c.at, self._settings.audit_retention)

    def delete_inbox(self) -> int:
        """Delete up to ``cleanup_batch`` inbox rows older than ``inbox_retention``; returns the count."""
        t = self._db.tables.inbox
        # A republish may send any event that the outbox still holds. Only the inbox knows who has applied it.
        kept = max(self._settings.inbox_retention, self._settings.retention, *self._durable.keeps().values())
        return self._delete_old(t, t.c.processed_at, kept)

    def delete_scheduled(self) -> int:
        """Delete up to ``cleanup_batch`` scheduled events that ended ``retention`` ago; returns the count."""
        t = self._db.tables.scheduled
        old = select(t.c.id).where(t.c.ended_at <= from_now(-self._settings.retention)).order_by(t.c.ended_at)
        ids = [row.id for row in self._db.read("cleanup", old.limit(self._settings.cleanup_batch))]
        # The application's cancel() may wait for these rows.
        return change_in_one_trip(self._db, "cleanup", delete(t).where(t.c.id.in_(ids)))[0] if ids else 0

    def delete_failures(self) -> int:
        """Delete up to ``cleanup_batch`` notes of failed attempts older than ``inbox_retention``; returns the count."""
        t = self._db.tables.failure
        return self._delete_old(t, t.c.last_at, self._settings.inbox_retention)

    def delete_checkpoints(self) -> int:
        """Delete up to ``cleanup_batch`` checkpoints unchanged for ``checkpoint_retention``; returns the count."""
        t = self._db.tables.checkpoint
        return self._delete_old(t, t.c.updated_at, self._settings.checkpoint_retention)

    def _delete_old(self, table: Table, time: Any, retention: float) -> int:
        key = tuple(table.primary_key)
        old = time <= from_now(-retention)
        batch = select(*key).where(old).order_by(time).limit(self._settings.cleanup_batch)

        def work(connection: Connection) -> int:
            deleted = 0
            # By primary key: a range would also lock the gaps between rows.
            for row in connection.execute(batch).all():
                same = (column == value for column, value in zip(key, row, strict=True))
                deleted += connection.execute(delete(table).where(*same, old)).rowcount
            return deleted

        return self._db.run("cleanup", work)
