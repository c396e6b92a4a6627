"""Add, cancel and list the scheduled events in ``outbox_scheduled``."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, DateTime, Row, Table, bindparam, case, func, literal, select, update
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.foreign_session import on_latest
from zzol_relay.base.database.connections.one_trip import change_in_one_trip
from zzol_relay.base.database.dialect import seconds_since, utc_after, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import repeated_timer_id
from zzol_relay.outbox.sql.prepared import PreparedSql


class ScheduledStore:
    """Reads and writes ``outbox_scheduled``.

    Methods that take a connection run in the caller's transaction. The others use their own transaction.
    """

    def __init__(self, database: Database, tables: Tables | None = None) -> None:
        self._db = database
        tables = tables or database.tables
        t = self._t = tables.scheduled
        # Force the event ID index. Using the ``ended_at`` index would lock all waiting events and block new ones.
        by_event = f"FORCE INDEX (uq_{t.name}_event_id)"
        end = update(t).with_hint(by_event, dialect_name="mysql").with_hint(by_event, dialect_name="mariadb")
        self._end = end.where(t.c.ended_at.is_(None)).values(due_at=None, ended_at=utc_now())
        self._cancel = PreparedSql(self._end.where(t.c.event_id == bindparam("cancelled")))
        self._lock_channel = _upsert_channel(tables.channel, is_sqlite=database.is_sqlite)
        self._insert_after = _insert_due(t, utc_after(bindparam("at")))
        self._insert_at = _insert_due(t, bindparam("at", type_=DateTime()))

    def lock_channel(self, connection: Connection, channel: str) -> None:
        """Lock the channel until the commit, creating its counter row if necessary.

        ``DueEvents`` needs an existing row that it can try to lock, because inserting the row itself could block.
        """
        self._lock_channel.execute(connection, {"channel": channel}, on_latest(connection))

    def add(self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Schedule an event that already has its ID and timestamp.

        For an ordered event, the transaction must hold the channel's lock. Raises ``InvalidEventError`` if an event
        with the same ID was scheduled before.
        """
        values = scheduled_values(row)
        try:
            if isinstance(at, timedelta):
                self._insert_after.execute(connection, {**values, "at": round(at.total_seconds() * 1e6)})
            else:
                self._insert_at.execute(connection, {**values, "at": _utc(at)})
        except StatementError as error:
            # Keep the payload, which is one of the parameters, out of the application's logs.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_timer_id(row.event, "was scheduled before") from error
            raise

    def cancel(self, connection: Connection, event_id: uuid.UUID) -> bool:
        """Cancel an event. Returns False if it is not scheduled."""
        return self._cancel.execute(connection, {"cancelled": event_id.bytes}, on_latest(connection)).rowcount == 1

    def cancel_as(self, actor: str, event_id: uuid.UUID) -> bool:
        """Cancel an event on behalf of an operator, and add an audit log entry. Return False if it isn't scheduled."""
        detail = orjson.dumps({"scheduled": str(event_id)})
        entry = {"actor": actor[:128], "action": "cancel", "affected": 1, "detail": detail}
        changed = func.changes() if self._db.is_sqlite else func.row_count()
        if_cancelled = select(utc_now(), *map(literal, entry.values())).where(changed == 1)
        audit = self._db.tables.audit.insert().from_select(["at", *entry], if_cancelled)
        cancel = self._end.where(self._t.c.event_id == event_id.bytes)
        return change_in_one_trip(self._db, "cancel", cancel, audit)[0] == 1

    def waiting(self, search: str, offset: int, limit: int) -> Sequence[Row[Any]]:
        """List waiting events by due time, without payloads. ``search`` is a channel, type or event ID, or empty."""
        c = self._t.c
        late = seconds_since(c.due_at).label("late")
        chosen: Any = select(c.event_id, c.channel, c.event_type, c.due_at, c.created_at, c.last_error, late)
        if search:
            try:
                chosen = chosen.where(c.event_id == uuid.UUID(search).bytes)
            except ValueError:
                # MySQL refuses to compare non-ASCII text with an ASCII column.
                chosen = chosen.where((c.channel == search) | (c.event_type == (search if search.isascii() else "")))
        chosen = chosen.where(c.due_at.is_not(None)).order_by(c.due_at, c.id).offset(offset).limit(limit)
        return self._db.run("scheduled", lambda connection: connection.execute(chosen).all())


def scheduled_values(row: OutgoingEvent) -> dict[str, Any]:
    """Return the ``outbox_scheduled`` column values for an event that already has its ID and timestamp."""
    event = row.event
    assert event.occurred_at is not None
    return {
        "event_id": row.event_id.bytes,
        "stream_key": row.stream_key,
        "channel": event.channel,
        "event_type": event.type,
        "schema_version": event.schema_version,
        "payload": row.data,
        "correlation_id": event.correlation_id,
        "causation_id": event.causation_id,
        "traceparent": event.traceparent,
        "occurred_at": _utc(event.occurred_at),
    }


def _upsert_channel(channels: Table, *, is_sqlite: bool) -> PreparedSql:
    if is_sqlite:
        from sqlalchemy.dialects import sqlite  # "import zzol_relay" need not load it

        return PreparedSql(sqlite.insert(channels).values(last_sequence=0).on_conflict_do_nothing())
    insert = mysql.insert(channels).values(last_sequence=0)
    return PreparedSql(insert.on_duplicate_key_update(last_sequence=channels.c.last_sequence))


def _insert_due(scheduled: Table, due: ColumnElement[Any]) -> PreparedSql:
    # Replace a past due time with the current time, because the wake query only sees rows that became due recently.
    now_or_later = case((due > utc_now(), due), else_=utc_now())
    return PreparedSql(scheduled.insert().values(created_at=utc_now(), due_at=now_or_later))


def _utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)
