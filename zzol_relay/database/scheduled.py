"""Scheduled events wait in ``outbox_scheduled``. One transaction records a due event and ends its row."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Connection, Row, case, literal, select, update
from sqlalchemy.dialects import mysql, sqlite
from sqlalchemy.exc import DBAPIError, IntegrityError, StatementError

from zzol_relay.core.error_report import MAX_ERROR
from zzol_relay.core.errors import EventError, InvalidEventError, RelayError
from zzol_relay.core.events import Event
from zzol_relay.core.ordering import OutgoingEvent
from zzol_relay.database.audit import write_audit
from zzol_relay.database.connection import Database
from zzol_relay.database.dialect import from_now, seconds_since, utc_now
from zzol_relay.database.errors import is_retryable
from zzol_relay.database.foreign_session import execute_on_latest
from zzol_relay.database.tables import Tables

__all__ = ["BATCH", "ScheduledEventError", "ScheduledStore"]

BATCH = 100
"""Events per transaction. Their channels stay locked until it ends."""
_SAME_NAME = ("schema_version", "correlation_id", "causation_id", "traceparent")

Record = Callable[[Connection, OutgoingEvent], None]


class ScheduledEventError(RelayError):
    """The outbox refuses a scheduled event. Nothing of its batch was recorded."""

    def __init__(self, event_id: uuid.UUID, reason: str) -> None:
        super().__init__(reason)
        self.event_id = event_id


class ScheduledStore:
    """Methods that take a connection run in the caller's transaction. The others have one of their own."""

    def __init__(self, database: Database, tables: Tables | None = None) -> None:
        self._db = database
        tables = tables or database.tables
        t = self._t = tables.scheduled
        self._channels = tables.channel
        self._end = update(t).where(t.c.ended_at.is_(None)).values(due_at=None, ended_at=utc_now())
        self._due = select(t.c.id, t.c.channel).where(t.c.due_at <= utc_now()).order_by(t.c.due_at, t.c.id).limit(BATCH)

    def add(self, connection: Connection, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Schedule a completed event. Raises ``InvalidEventError`` if its id was scheduled before."""
        event = row.event
        assert event.occurred_at is not None
        if event.ordered:
            # The channel needs a row that ``record_due`` can try to lock. An insert there might have to wait.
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
            # The probe does not look far into the past.
            due_at=case((due > utc_now(), due), else_=utc_now()),
            **{name: getattr(event, name) for name in _SAME_NAME},
        )
        try:
            connection.execute(insert)
        except StatementError as error:
            # The application will log this error, and the payload is among the parameters.
            error.hide_parameters = True
            if isinstance(error, IntegrityError):
                raise InvalidEventError("event_id", f"{row.event_id} was scheduled before; use a new id") from error
            raise

    def cancel(self, connection: Connection, event_id: uuid.UUID) -> bool:
        """False if no such event waits."""
        return execute_on_latest(connection, self._end.where(self._t.c.event_id == event_id.bytes)).rowcount == 1

    def cancel_as(self, actor: str, event_id: uuid.UUID) -> bool:
        """Like ``cancel``, for an operator, with an entry in the audit."""

        def work(connection: Connection) -> bool:
            if cancelled := self.cancel(connection, event_id):
                detail = {"scheduled": str(event_id)}
                write_audit(connection, self._db.tables, actor=actor, action="cancel", affected=1, detail=detail)
            return cancelled

        return self._db.run("cancel", work)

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

    def record_due(self, record: Record, without: Collection[str]) -> tuple[int, set[str]]:
        """Record a batch of due events, except in the channels ``without``. Raises ``ScheduledEventError``.

        Returns how many, and the channels that were busy. It waits for no lock. So an open transaction delays only its
        own channels, and cannot deadlock with this one.
        """
        channel = self._channels.c.channel
        chosen = self._due.where(self._t.c.channel.not_in(without)) if without else self._due

        def work(connection: Connection) -> tuple[int, set[str]]:
            due = connection.execute(chosen).all()
            if not due:
                return 0, set()
            wanted = {row.channel for row in due}
            lock = select(channel).where(channel.in_(wanted)).with_for_update(skip_locked=True)
            if busy := wanted - set(connection.scalars(lock)):
                # A channel without a key has no row.
                busy = set(connection.scalars(select(channel).where(channel.in_(busy))))
            return self._record(connection, [row for row in due if row.channel not in busy], record, busy), busy

        return self._db.run("scheduled", work)

    def record_when_free(self, record: Record, channel: str) -> int:
        """Wait a few seconds for one channel, and record a batch of its due events. It holds no lock while it waits."""
        try:
            with self._db.engine.begin() as connection:
                connection.execute(select(self._channels).where(self._channels.c.channel == channel).with_for_update())
                due = connection.execute(self._due.where(self._t.c.channel == channel)).all()
                return self._record(connection, due, record, set())
        except DBAPIError as error:
            if not is_retryable(error):
                raise
            raise TimeoutError(f"an open transaction holds up the scheduled events of {channel}") from None

    def postpone(self, error: ScheduledEventError, seconds: float) -> None:
        waiting = update(self._t).where(self._t.c.event_id == error.event_id.bytes, self._t.c.ended_at.is_(None))
        later = waiting.values(due_at=from_now(seconds), last_error=str(error)[:MAX_ERROR])
        self._db.run("scheduled", lambda connection: connection.execute(later))

    def _record(self, connection: Connection, due: Sequence[Any], record: Record, busy: set[str]) -> int:
        """Record those of ``due`` that still wait. Adds the channels of the others to ``busy``."""
        if not due:
            return 0
        t = self._t
        # By primary key alone. Through another index, this could lock an entry that a cancellation needs.
        lock = select(t).where(t.c.id.in_([row.id for row in due])).with_for_update(skip_locked=True)
        rows = {row.id: row for row in connection.execute(lock) if row.ended_at is None}
        recorded = []
        for id_, channel in due:
            if id_ not in rows:
                # Its cancellation may be rolled back, so later events of its channel must not overtake it.
                busy.add(channel)
            elif channel not in busy or ":" not in channel:
                event = _to_outgoing_event(rows[id_])
                try:
                    record(connection, event)
                except EventError as error:
                    raise ScheduledEventError(event.event_id, str(error)) from error
                recorded.append(id_)
        if recorded:
            connection.execute(update(t).where(t.c.id.in_(recorded)).values(due_at=None, ended_at=utc_now()))
        return len(recorded)


def _utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)


def _to_outgoing_event(row: Any) -> OutgoingEvent:
    event = Event(
        row.channel,
        row.event_type,
        event_id=uuid.UUID(bytes=bytes(row.event_id)),
        occurred_at=row.occurred_at.replace(tzinfo=UTC),
        **{name: getattr(row, name) for name in _SAME_NAME},
    )
    return OutgoingEvent(0, event, bytes(row.payload), row.stream_key)
