"""Deletes old rows, and shares duties among processes."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from sqlalchemy import BindParameter, Connection, Table, bindparam, delete, or_, select, update
from sqlalchemy.dialects import mysql, sqlite

from zzol_relay.core.lifecycle import SETTLED
from zzol_relay.database.connection import Database
from zzol_relay.database.dialect import from_now, utc_now
from zzol_relay.database.one_trip import change_in_one_trip
from zzol_relay.settings import Settings

__all__ = ["MaintenanceStore"]

_SETTLED = sorted((status.value for status in SETTLED), reverse=True)
"""PUBLISHED first, because nearly all rows are published."""
_BEGINNING = datetime(2000, 1, 1)


class MaintenanceStore:
    """Each method runs once; ``zzol_relay.outbox`` decides when."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._settings = settings
        t = database.tables.outbox
        old = t.c.status == bindparam("status"), t.c.due_at <= from_now(-settings.retention)
        chosen: Any = select(t.c.id, t.c.due_at).where(*old, t.c.due_at >= bindparam("from")).limit(bindparam("room"))
        self._old_settled = database.tables.by_due(chosen)
        ids: BindParameter[int] = bindparam("ids", expanding=True, literal_execute=True)
        self._delete_settled = delete(t).where(t.c.id.in_(ids), *old)
        self._deleted_until: dict[str, datetime] = {}

    def delete_settled(self) -> int:
        """Delete up to ``cleanup_batch`` published or discarded rows older than ``retention``; returns the count.

        Each batch starts where the last one ended. During a long transaction, such as a nightly dump, the server keeps
        the index entries of deleted rows, and a search from the beginning would read all of them again.
        """
        until: dict[str, datetime] = {}

        def work(connection: Connection) -> int:
            until.clear()
            deleted = 0
            for status in _SETTLED:
                room = self._settings.cleanup_batch - deleted
                begin = self._deleted_until.get(status, _BEGINNING)
                rows = connection.execute(self._old_settled, {"status": status, "room": room, "from": begin}).all()
                if rows:
                    ids = [row.id for row in rows]
                    deleted += connection.execute(self._delete_settled, {"status": status, "ids": ids}).rowcount
                    until[status] = rows[-1].due_at
                if deleted >= self._settings.cleanup_batch:
                    break
            return deleted

        deleted = self._db.run("cleanup", work)
        self._deleted_until = self._deleted_until | until if deleted >= self._settings.cleanup_batch else {}
        return deleted

    def delete_audited(self) -> int:
        """Delete up to ``cleanup_batch`` audit entries older than ``audit_retention``; returns the count."""
        t = self._db.tables.audit
        return self._delete_old(t, t.c.at, self._settings.audit_retention)

    def delete_inbox(self) -> int:
        """Delete up to ``cleanup_batch`` inbox rows older than ``inbox_retention``; returns the count."""
        t = self._db.tables.inbox
        # A republish may send any event that the outbox still holds. Only the inbox knows who has applied it.
        return self._delete_old(t, t.c.processed_at, max(self._settings.inbox_retention, self._settings.retention))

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

    def take_duty(self, name: str, holder: bytes, lease: float, not_within: float | None = None) -> bytes | None:
        """Take a duty for ``lease`` seconds. Returns who had it before, ``b""`` if nobody had.

        Returns None if another process holds it, or if it ended less than ``not_within`` seconds ago. A duty without
        ``not_within`` goes on all the time, so its ``last_run_at`` is when it was last taken or renewed.
        """
        duty = self._db.tables.duty
        # The database's clock was set back since then.
        ahead = duty.c.last_run_at > utc_now()
        free = or_(duty.c.holder.is_(None), duty.c.holder == holder, duty.c.lease_until <= utc_now())
        free |= ahead & (duty.c.lease_until > from_now(lease))
        due = or_(duty.c.last_run_at.is_(None), duty.c.last_run_at <= from_now(-(not_within or 0.0)), ahead)
        available = select(duty.c.holder, free & due).where(duty.c.name == name)
        take = update(duty).where(duty.c.name == name, free, due).values(holder=holder, lease_until=from_now(lease))
        if not_within is None:
            take = take.values(last_run_at=utc_now())

        def work(connection: Connection) -> bytes | None:
            found = connection.execute(available).first()
            if found is None:
                if self._db.is_sqlite:
                    connection.execute(sqlite.insert(duty).values(name=name).on_conflict_do_nothing())
                else:
                    insert = mysql.insert(duty).values(name=name)
                    connection.execute(insert.on_duplicate_key_update(name=insert.inserted.name))
            elif not found[1]:
                return None
            before = b"" if found is None or found[0] is None else bytes(found[0])
            return before if connection.execute(take).rowcount == 1 else None

        return self._db.run("take_duty", work)

    def clock_went_back(self, name: str) -> bool:
        """Whether the database's clock was set back since this duty was last taken or renewed."""
        duty = self._db.tables.duty
        ahead = select(duty.c.name).where(duty.c.name == name, duty.c.last_run_at > utc_now())
        return bool(self._db.read("clock", ahead))

    def renew_duty(self, name: str, holder: bytes, lease: float) -> bool:
        """Hold a duty for another ``lease`` seconds; False if another process has taken it."""
        return self._change_duty("renew_duty", name, holder, lease_until=from_now(lease))

    def finish_duty(self, name: str, holder: bytes) -> None:
        """Release a duty and note when it ended."""
        self._change_duty("finish_duty", name, holder, holder=None, lease_until=None, last_run_at=utc_now())

    def _change_duty(self, operation: str, name: str, held_by: bytes, /, **values: Any) -> bool:
        duty = self._db.tables.duty
        changed = update(duty).where(duty.c.name == name, duty.c.holder == held_by).values(**values)
        return self._db.run(operation, lambda connection: connection.execute(changed).rowcount == 1)
