"""Queries for *undone* events, which were published before the database lost their commits. The worker detects them."""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy import ColumnElement, Row, select

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.errors import ConfigurationError, DeadLetterError
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action
from zzol_relay.dead_letters.sql.failure_list import FailureList, ListCursor, ListSchema
from zzol_relay.operations.results import UndoneEvent

UNDONE = "UNDONE"
_SHOWN = (UNDONE, Status.DISCARDED.value)
"""REPLACED rows are hidden. They are only markers for consumers, and the database still has their events."""


class UndoneEventStore(FailureList[UndoneEvent, int]):
    """Lists undone events in order of detection. Those from one failover are sorted by time, keeping channel order."""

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
        """Return an event's pagination cursor. It stays valid after a discard, so callers can discard as they page."""
        event = self.find([id]).get(id)
        if event is None:
            raise DeadLetterError(f"there is no undone event {id}; list them from the beginning")
        return ListCursor(id, event.found_at)

    def of_events(self, event_ids: Collection[uuid.UUID], *, payloads: bool = False) -> list[UndoneEvent]:
        """Return these events' undone and discarded rows, oldest first. A reused event ID may have several rows."""
        if not event_ids:
            return []
        c = self._t.c
        chosen = select(*self._columns(payloads)).where(c.event_id.in_([each.bytes for each in event_ids]))
        # Filter by status in Python, so that the optimizer can't choose the status index over the event ID index.
        events = [self._letter(row, payloads) for row in self._db.read("undone", chosen) if row.status in _SHOWN]
        return sorted(events, key=lambda event: event.id)

    def find(self, ids: Sequence[int], *, payloads: bool = False) -> dict[int, UndoneEvent]:
        """Return the undone and discarded events with these row IDs."""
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
