"""Add, cancel and list the scheduled events in ``outbox_scheduled``."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from sqlalchemy import (
    ColumnElement,
    Connection,
    DateTime,
    Row,
    Table,
    Update,
    bindparam,
    case,
    func,
    literal,
    select,
    update,
)
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.foreign_session import on_latest
from zzol_relay.base.database.connections.lookups import Level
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
        self._find = PreparedSql(select(t.c.id).where(t.c.event_id == bindparam("event"), t.c.ended_at.is_(None)))
        self._cancel = PreparedSql(_end(t, bindparam("row"), bindparam("event")))
        self._insert_after = _insert_due(t, utc_after(bindparam("at")))
        self._insert_at = _insert_due(t, bindparam("at", type_=DateTime()))

    def add(self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Schedule an event that already has its ID and timestamp.

        Raises ``InvalidEventError`` if an event with the same ID was scheduled before.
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
        """Cancel an event. Returns False if it is not scheduled.

        An UPDATE that finds no row would take a gap lock, so look the row up first, and then lock only that row.
        """
        values = {"event": event_id.bytes}
        row_id = self._look_up(connection, self._find, values, "READ UNCOMMITTED")
        if row_id is None:
            # Another transaction may have canceled the event, and could still roll back. If so, wait for its outcome.
            row_id = self._look_up(connection, self._find, values, "READ COMMITTED")
        if row_id is None:
            return False
        return self._cancel.execute(connection, {**values, "row": row_id}, on_latest(connection)).rowcount == 1

    def _look_up(self, connection: Connection, query: PreparedSql, values: dict[str, Any], level: Level) -> Any:
        if self._db.lookups is None:
            return query.execute(connection, values).scalar()
        return self._db.lookups.scalar(connection, lambda own: query.execute(own, values), level)

    def cancel_as(self, actor: str, event_id: uuid.UUID) -> bool:
        """Cancel an event on behalf of an operator, and add an audit log entry. Return False if it isn't scheduled."""
        values = {"event": event_id.bytes}
        row_id = self._db.run_autocommit("cancel", lambda connection: self._find.execute(connection, values).scalar())
        if row_id is None:
            return False
        detail = orjson.dumps({"scheduled": str(event_id)})
        entry = {"actor": actor[:128], "action": "cancel", "affected": 1, "detail": detail}
        changed = func.changes() if self._db.is_sqlite else func.row_count()
        if_cancelled = select(utc_now(), *map(literal, entry.values())).where(changed == 1)
        audit = self._db.tables.audit.insert().from_select(["at", *entry], if_cancelled)
        cancel = _end(self._t, row_id, event_id.bytes)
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


def _end(scheduled: Table, row_id: object, event_id: object) -> Update:
    """Return the statement that cancels an event. Both IDs must match, because a lossy failover can reuse row IDs."""
    c = scheduled.c
    end = update(scheduled).where(c.id == row_id, c.event_id == event_id, c.ended_at.is_(None))
    # Force the primary key. Any other index would be locked before the row, and could lock a gap.
    for dialect in ("mysql", "mariadb"):
        end = end.with_hint("FORCE INDEX (PRIMARY)", dialect_name=dialect)
    return end.values(due_at=None, ended_at=utc_now())


def _insert_due(scheduled: Table, due: ColumnElement[Any]) -> PreparedSql:
    # Replace a past due time with the current time, because the wake query only sees rows that became due recently.
    now_or_later = case((due > utc_now(), due), else_=utc_now())
    return PreparedSql(scheduled.insert().values(created_at=utc_now(), due_at=now_or_later))


def _utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)
