"""Add and cancel the scheduled events in ``outbox_scheduled``."""

from __future__ import annotations

import functools
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, DateTime, Table, Update, bindparam, case, false, func, literal, select
from sqlalchemy.exc import IntegrityError, StatementError

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS, update_by_key
from zzol_relay.base.database.connections.application.foreign_session import on_latest, row_locks_only
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.own.lookups import Level
from zzol_relay.base.database.connections.own.one_trip import change_in_one_trip
from zzol_relay.base.database.dialect import utc_after, utc_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.events.event import Event
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import repeated_id, repeated_timer_id
from zzol_relay.outbox.scheduled.sql.named import NamedTimers
from zzol_relay.outbox.sql.insert_id import keeping_insert_id
from zzol_relay.outbox.sql.prepared import PreparedSql


class ScheduledStore:
    """Reads and writes ``outbox_scheduled``.

    Methods that take a connection run in the caller's transaction. The others use their own transaction.
    """

    def __init__(self, database: Database, tables: Tables | None = None) -> None:
        self._db = database
        tables = tables or database.tables
        t = self._t = tables.scheduled
        outbox = tables.outbox
        self._find = PreparedSql(select(t.c.id).where(t.c.event_id == bindparam("event"), t.c.ended_at.is_(None)))
        self._cancel = PreparedSql(_end(t, bindparam("row"), bindparam("event")))
        self._in_outbox = PreparedSql(select(outbox.c.id).where(outbox.c.event_id == bindparam("event")))
        self._insert = {
            kind: PreparedSql(t.insert().values(created_at=utc_now(), due_at=due)) for kind, due in _due_times().items()
        }

    @functools.cached_property
    def _named(self) -> NamedTimers:
        return NamedTimers(self._t, _due_times(), is_sqlite=self._db.is_sqlite)

    def refuse_recorded_id(self, connection: Connection, event: Event) -> None:
        """Raise ``InvalidEventError`` if the outbox already has the event's ID, and would reject it once it is due."""
        assert event.event_id is not None
        if self._look_up(connection, self._in_outbox, {"event": event.event_id.bytes}, "READ UNCOMMITTED") is not None:
            raise repeated_timer_id(event, "was recorded or scheduled before")

    def refuse_waiting_ids(self, connection: Connection, event_ids: Sequence[uuid.UUID]) -> None:
        """Raise ``InvalidEventError`` if a waiting timer has one of the IDs, which it needs in order to fire."""
        for some in batched(event_ids, MAX_KEYS):
            if (found := self._first_waiting(connection, some)) is not None:
                event_id = uuid.UUID(bytes=bytes(found))
                raise repeated_id(event_id, "belongs to a waiting timer; use a new ID, or cancel() the timer first")

    def _first_waiting(self, connection: Connection, event_ids: Sequence[uuid.UUID]) -> Any:
        c = self._t.c
        has_id = c.event_id.in_([each.bytes for each in event_ids])
        waiting = select(c.event_id).where(has_id, c.ended_at.is_(None))
        if self._db.lookups is not None:
            # Leave out the events that other transactions have staged, which are due at the moment of their creation.
            timers = waiting.where(c.due_at > c.created_at)
            return self._db.lookups.scalar(connection, lambda own: bytes_safe(own).execute(timers), "READ UNCOMMITTED")
        # Take the write lock first. SQLite doesn't wait for it once a transaction has read.
        connection.execute(self._t.update().where(false()).values(ended_at=None))
        return connection.scalar(waiting)

    def add(self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Schedule an event that already has its ID and timestamp.

        Raises ``InvalidEventError`` if an event with the same ID was scheduled before.
        """
        kind, value = _at_parameter(at)
        try:
            with keeping_insert_id(connection):
                values = {**scheduled_values(row), "at": value}
                self._insert[kind].execute(connection, values, row_locks_only(connection))
        except StatementError as error:
            # Keep the payload, which is one of the parameters, out of the application's logs.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise repeated_timer_id(row.event, "was scheduled before") from error
            raise

    def add_named(
        self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta, name: str, *, replace: bool
    ) -> bool:
        """Like ``add``, but replace the channel's waiting timer with this name, or else keep it and return False."""
        kind, value = _at_parameter(at)
        values = {**scheduled_values(row), "at": value, "name": name}
        return self._named.store(connection, kind, values, replace=replace)

    def cancel_named(self, connection: Connection, channel: str, name: str) -> bool:
        """Cancel the channel's timer with this name. Returns False if none is waiting."""
        return self._named.cancel(connection, channel, name)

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
    """Return the statement that cancels an event. Both IDs must match, since named timers and failovers reuse rows."""
    c = scheduled.c
    # Force the primary key. Any other index would be locked before the row, and could lock a gap.
    end = update_by_key(scheduled).where(c.id == row_id, c.event_id == event_id, c.ended_at.is_(None))
    return end.values(due_at=None, ended_at=utc_now())


def _due_times() -> dict[type, ColumnElement[Any]]:
    """Return the expression for the due time, for each type that ``at`` can have."""
    asked: dict[type, ColumnElement[Any]] = {
        timedelta: utc_after(bindparam("at")),
        datetime: bindparam("at", type_=DateTime()),
    }
    # Replace a past due time with the current time, because the wake query only sees rows that became due recently.
    # The extra microsecond tells a timer from a staged event.
    return {kind: case((due > utc_now(), due), else_=utc_after(literal(1))) for kind, due in asked.items()}


def _at_parameter(at: datetime | timedelta) -> tuple[type, int | datetime]:
    """Return the key in ``_due_times``, and the value for that expression."""
    if isinstance(at, timedelta):
        return timedelta, round(at.total_seconds() * 1e6)
    return datetime, _utc(at)


def _utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)
