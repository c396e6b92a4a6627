"""The list of events that were sent, and whose commits the database has lost. The worker fills it."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Row, select

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.errors import ConfigurationError, DeadLetterError
from zzol_relay.dead_letters.sql.failure_list import Action, DeadLetterFilter, FailureList, ListCursor, ListSchema

UNDONE = "UNDONE"
_SHOWN = (UNDONE, Status.DISCARDED.value)
"""Rows with the status REPLACED are markers for consumers. The database still has their events."""


@dataclasses.dataclass(frozen=True, slots=True)
class UndoneEvent:
    """An event that was sent to its stream before the database lost its commit.

    ``id`` is its number in the list. ``status`` is UNDONE, or DISCARDED since ``updated_at``. The worker noticed the
    loss at ``found_at``. Another event may have its ``sequence`` by now. ``payload`` is its data as it was sent. Times
    are UTC.
    """

    id: int
    event_id: uuid.UUID
    stream_key: str
    entry_id: str
    channel: str
    sequence: int | None
    event_type: str
    schema_version: int
    correlation_id: str | None
    causation_id: str | None
    status: str
    occurred_at: datetime
    found_at: datetime
    updated_at: datetime
    payload: bytes


class UndoneEventStore(FailureList[UndoneEvent, int]):
    """The undone events in the order of listing: those of one failover by time, and each channel in order."""

    _open_statuses = (UNDONE,)

    def __init__(self, database: Database, settings: Settings) -> None:
        t = database.tables.undone
        schema = ListSchema(
            table=t,
            id=t.c.id,
            sorted_by=t.c.found_at,
            failed_at=t.c.found_at,
            index="status",
            listed=t.c.status == UNDONE,
        )
        super().__init__(database, settings, schema, audit_prefix="undone-")

    def position(self, id: int) -> ListCursor:
        """The cursor of an event. A discarded one keeps it, so that you can discard a page before you read the next."""
        event = self.find([id]).get(id)
        if event is None:
            raise DeadLetterError(f"there is no undone event {id}; list them from the beginning")
        return ListCursor(id, event.found_at)

    def of_events(self, event_ids: Collection[uuid.UUID], *, payloads: bool = False) -> list[UndoneEvent]:
        """The undone and discarded rows of these events, oldest first. An id that was used again may have several."""
        if not event_ids:
            return []
        c = self._t.c
        chosen = select(*self._columns(payloads)).where(c.event_id.in_([each.bytes for each in event_ids]))
        # Without the status in the query, the server can only use the index of event ids.
        events = [self._letter(row, payloads) for row in self._db.read("undone", chosen) if row.status in _SHOWN]
        return sorted(events, key=lambda event: event.id)

    def find(self, ids: Sequence[int], *, payloads: bool = False) -> dict[int, UndoneEvent]:
        """The undone and discarded events with these numbers."""
        found = super().find(ids, payloads=payloads)
        return {id: event for id, event in found.items() if event.status in _SHOWN}

    def _matching(self, wanted: DeadLetterFilter) -> list[ColumnElement[bool]]:
        if wanted.error is not None or wanted.group is not None:
            raise ConfigurationError("undone events have no error; filter them by channel, type or age")
        return super()._matching(wanted)

    def _values(self, action: Action) -> dict[str, Any]:
        return {"status": Status.DISCARDED.value, "updated_at": utc_now()}

    def _letter(self, row: Row[Any], payload: bool) -> UndoneEvent:
        fields = {name: getattr(row, name) for name in UndoneEvent.__slots__ if name != "payload"}
        fields["event_id"] = uuid.UUID(bytes=bytes(row.event_id))
        fields["payload"] = bytes(row.payload) if payload else b""
        return UndoneEvent(**fields)
