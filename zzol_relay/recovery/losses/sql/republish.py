"""Reads published rows so that they can be sent again after Redis has lost them."""

from __future__ import annotations

import dataclasses
import sys
import uuid
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import bindparam, func, select, update

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import in_stream
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.sql.poller.claim_query import select_outgoing, to_outgoing

PAGE = 1000
"""Rows read per query."""


@dataclasses.dataclass(frozen=True, slots=True)
class PublishedRow:
    """A row and its stream entry. ``entry_id`` is '' if Redis had already forgotten it when it was asked."""

    id: int
    event_id: uuid.UUID
    stream_key: str
    entry_id: str
    channel: str


class RepublishStore:
    """Reads rows in status PUBLISHED. It changes only their entry ids, and when they were published."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._t = database.tables.outbox
        self._prefix = settings.key_prefix
        self.now = database.now
        self.layouts = LayoutStore(database).all

    def published(self, since: datetime, until: datetime, stream: str | None) -> Iterator[list[PublishedRow]]:
        """The rows published from ``since`` until before ``until`` (UTC, without time zone), in pages."""
        c = self._t.c
        conditions = [c.status == Status.PUBLISHED.value, c.due_at < until]
        if stream is not None:
            conditions.append(in_stream(c.stream_key, self._prefix, stream))
        page: Any = select(c.id, c.event_id, c.stream_key, c.stream_entry_id, c.channel, c.due_at)
        page = page.where(*conditions).limit(PAGE)
        after = c.due_at >= since
        while True:
            rows = self._db.read("republish", self._db.tables.by_due(page.where(after)))
            yield [
                PublishedRow(
                    row.id, uuid.UUID(bytes=bytes(row.event_id)), row.stream_key, row.stream_entry_id, row.channel
                )
                for row in rows
            ]
            if len(rows) < PAGE:
                return
            last = rows[-1]
            # The index can only use the first half.
            after = (c.due_at >= last.due_at) & ((c.due_at > last.due_at) | (c.id > last.id))

    def sizes(self, ids: Sequence[int]) -> dict[int, int]:
        """The payload sizes in bytes, by id, in id order. Rows that are no longer PUBLISHED are left out."""
        c = self._t.c
        chosen = select(c.id, func.length(c.payload)).where(c.id.in_(ids), c.status == Status.PUBLISHED.value)
        return dict(self._db.read("republish", chosen.order_by(c.id)))

    def rows(self, ids: Sequence[int]) -> list[tuple[OutgoingEvent, str]]:
        """Those rows that are still PUBLISHED, with their entry ids. In id order, which is that of each channel."""
        c = self._t.c
        chosen = select_outgoing(self._t, inline_bytes=sys.maxsize).add_columns(c.stream_entry_id)
        chosen = chosen.where(c.id.in_(ids), c.status == Status.PUBLISHED.value).order_by(c.id)
        rows = self._db.read("republish", chosen)
        return [(to_outgoing(fields, data), entry_id) for fields, data, entry_id in rows]

    def moved(self, entries: Sequence[tuple[int, str, str]]) -> int:
        """Write the new entry ids of rows, given as (row id, old entry id, new entry id); returns how many changed.

        A row whose entry id is not the old one stays as it is: another process has restored it.
        """
        if not entries:
            return 0
        c = self._t.c
        unchanged = (c.status == Status.PUBLISHED.value, c.stream_entry_id == bindparam("old_entry"))
        statement = update(self._t).where(c.id == bindparam("row_id"), *unchanged)
        # The loss check finds the rows of an entry's time by due_at.
        statement = statement.values(stream_entry_id=bindparam("new_entry"), due_at=utc_now())
        parameters = [{"row_id": id_, "old_entry": old, "new_entry": new} for id_, old, new in sorted(entries)]
        return self._db.run(
            "republish", lambda connection: sum(connection.execute(statement, each).rowcount for each in parameters)
        )
