"""Scheduled events wait in ``outbox_scheduled``. This adds, cancels and lists them."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from sqlalchemy import Connection, Row, case, func, literal, select, update
from sqlalchemy.dialects import mysql, sqlite
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.foreign_session import execute_on_latest
from zzol_relay.base.database.connections.one_trip import change_in_one_trip
from zzol_relay.base.database.dialect import from_now, seconds_since, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import repeated_id

_SAME_NAME = ("schema_version", "correlation_id", "causation_id", "traceparent")


class ScheduledStore:
    """Reads and writes ``outbox_scheduled``.

    Methods that take a connection run in the caller's transaction. The others have one of their own.
    """

    def __init__(self, database: Database, tables: Tables | None = None) -> None:
        self._db = database
        tables = tables or database.tables
        t = self._t = tables.scheduled
        self._channels = tables.channel
        # Through the index of ``ended_at``, the server would lock all waiting events, and let nobody schedule one.
        by_event = f"FORCE INDEX (uq_{t.name}_event_id)"
        end = update(t).with_hint(by_event, dialect_name="mysql").with_hint(by_event, dialect_name="mariadb")
        self._end = end.where(t.c.ended_at.is_(None)).values(due_at=None, ended_at=utc_now())

    def add(self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Schedule a completed event. Raises ``InvalidEventError`` if its id was scheduled before."""
        event = row.event
        assert event.occurred_at is not None
        if event.ordered:
            # The channel needs a row that ``DueEvents`` can try to lock. An insert there might have to wait.
            new = {"channel": event.channel, "last_sequence": 0}
            if self._db.is_sqlite:
                connection.execute(sqlite.insert(self._channels).on_conflict_do_nothing(), new)
            else:
                unchanged = {"last_sequence": self._channels.c.last_sequence}
                execute_on_latest(
                    connection, mysql.insert(self._channels).values(new).on_duplicate_key_update(unchanged)
                )
        due = from_now(at.total_seconds()) if isinstance(at, timedelta) else literal(_utc(at))
        insert = self._t.insert().values(
            event_id=row.event_id.bytes,
            stream_key=row.stream_key,
            channel=event.channel,
            event_type=event.type,
            payload=row.data,
            occurred_at=_utc(event.occurred_at),
            created_at=utc_now(),
            # The wake query does not look far into the past.
            due_at=case((due > utc_now(), due), else_=utc_now()),
            **{name: getattr(event, name) for name in _SAME_NAME},
        )
        try:
            connection.execute(insert)
        except StatementError as error:
            # The application will log this error, and the payload is among the parameters.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_id(row.event_id, "was scheduled before; use a new id") from error
            raise

    def cancel(self, connection: Connection, event_id: uuid.UUID) -> bool:
        """Cancel an event. Returns False if it is not scheduled."""
        return execute_on_latest(connection, self._end.where(self._t.c.event_id == event_id.bytes)).rowcount == 1

    def cancel_as(self, actor: str, event_id: uuid.UUID) -> bool:
        """Like ``cancel``, for an operator, with an entry in the audit."""
        detail = orjson.dumps({"scheduled": str(event_id)})
        entry = {"actor": actor[:128], "action": "cancel", "affected": 1, "detail": detail}
        changed = func.changes() if self._db.is_sqlite else func.row_count()
        if_cancelled = select(utc_now(), *map(literal, entry.values())).where(changed == 1)
        audit = self._db.tables.audit.insert().from_select(["at", *entry], if_cancelled)
        cancel = self._end.where(self._t.c.event_id == event_id.bytes)
        return change_in_one_trip(self._db, "cancel", cancel, audit)[0] == 1

    def waiting(self, search: str, offset: int, limit: int) -> Sequence[Row[Any]]:
        """The events that are due next, without data. ``search`` is a channel, a type, an event id, or empty."""
        c = self._t.c
        late = seconds_since(c.due_at).label("late")
        chosen: Any = select(c.event_id, c.channel, c.event_type, c.due_at, c.created_at, c.last_error, late)
        if search:
            try:
                chosen = chosen.where(c.event_id == uuid.UUID(search).bytes)
            except ValueError:
                # MySQL refuses to compare other characters with an ASCII column.
                chosen = chosen.where((c.channel == search) | (c.event_type == (search if search.isascii() else "")))
        chosen = chosen.where(c.due_at.is_not(None)).order_by(c.due_at, c.id).offset(offset).limit(limit)
        return self._db.run("scheduled", lambda connection: connection.execute(chosen).all())


def _utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)
