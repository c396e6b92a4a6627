"""The audit log in ``relay_audit``: what operators did, and when.

Release 1.11 also wrote *job records* to this table, with which its dashboard processes shared a job's state. They
aren't audit entries, so they are skipped until they expire.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import ColumnElement, Connection, Select, false, func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables

_JOB_RECORDS = ("job-start", "job-stop-request", "job-end")


@dataclasses.dataclass(frozen=True, slots=True)
class AuditEntry:
    """An operator action recorded in the audit log.

    Attributes:
        id: The entry's ID. Later entries have higher IDs.
        at: When the action was recorded, in UTC.
        actor: Who performed the action.
        action: The name of the action, such as ``reshard``.
        affected: How many rows or other items the action affected.
        detail: Action-specific details, such as the filter and the event IDs.
    """

    id: int
    at: datetime
    actor: str
    action: str
    affected: int
    detail: dict[str, Any]


def write_audit(
    connection: Connection, tables: Tables, *, actor: str, action: str, affected: int, detail: Mapping[str, Any]
) -> None:
    """Write an entry in the same transaction as the change that it describes."""
    connection.execute(
        tables.audit.insert().values(
            at=utc_now(), actor=actor[:128], action=action, affected=affected, detail=orjson.dumps(detail, default=str)
        )
    )


class AuditStore:
    """Reads and writes audit entries."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.audit
        self._is_entry = self._t.c.action.not_in(_JOB_RECORDS)

    @property
    def database(self) -> Database:
        return self._db

    def page(self, *, below: int | None = None, limit: int = 50, actor: str = "") -> list[AuditEntry]:
        """Return the newest entries with an ID ``below`` the given one, whose actor's name contains ``actor``."""
        chosen = select(self._t).where(self._is_entry).order_by(self._t.c.id.desc()).limit(limit)
        if actor:
            chosen = chosen.where(func.instr(func.lower(self._t.c.actor), func.lower(actor)) > 0)
        return self._read(chosen if below is None else chosen.where(self._t.c.id < below))

    def of_actions(self, actions: Collection[str], since: datetime, limit: int) -> list[AuditEntry]:
        """Return the newest ``limit`` entries with one of these actions, from ``since`` onward."""
        c = self._t.c
        return self._read(
            select(self._t).where(c.at >= since, c.action.in_(actions)).order_by(c.at.desc()).limit(limit)
        )

    def covers_since(self, since: datetime, limit: int) -> bool:
        """Return whether the newest ``limit`` entries include every entry written from ``since`` onward."""
        # The first check avoids a scan, but can give a false negative because job records also use up IDs.
        if self._ends_before(self.last_id() - limit, since):
            return True
        _, unsearched = self._search_newest(limit, false())
        return self._ends_before(unsearched, since)

    def last_id(self) -> int:
        """Return the ID of the newest row, or 0 if the table is empty."""
        newest = select(self._t.c.id).order_by(self._t.c.id.desc()).limit(1)
        return self._db.run("audit", lambda connection: connection.execute(newest).scalar() or 0)

    def entries_for_event(self, event_id: uuid.UUID, limit: int = 10_000) -> list[AuditEntry]:
        """Search the newest ``limit`` entries for those that mention the event, and return them oldest first."""
        t = self._t
        ids, _ = self._search_newest(limit, func.instr(t.c.detail, str(event_id).encode()) > 0)
        found = self._read(select(t).where(t.c.id.in_(ids)).order_by(t.c.id)) if ids else []
        return [entry for entry in found if str(event_id) in entry.detail.get("event_ids", ())]

    def write(self, *, actor: str, action: str, affected: int, detail: Mapping[str, Any]) -> None:
        """Write an entry in a transaction of its own."""
        self._db.run(
            "audit",
            lambda connection: write_audit(
                connection, self._db.tables, actor=actor, action=action, affected=affected, detail=detail
            ),
        )

    def _search_newest(self, limit: int, matches: ColumnElement[bool]) -> tuple[list[int], int]:
        """Search the newest ``limit`` entries. Return the matching IDs and the highest ID that wasn't searched.

        Job records don't count toward ``limit``, so each one extends the ID range by one. No row is read twice.
        """
        c = self._t.c
        chosen = select(c.id, self._is_entry).where(~self._is_entry | matches)
        ids = []
        highest = self.last_id()
        left = limit
        while left > 0 and highest > 0:
            rows = self._db.read("audit", chosen.where(c.id > highest - left, c.id <= highest))
            entries = [id for id, is_entry in rows if is_entry]
            ids += entries
            highest -= left
            left = len(rows) - len(entries)
        return ids, highest

    def _ends_before(self, highest_id: int, time: datetime) -> bool:
        """Return whether the entries up to ``highest_id`` were written before ``time``."""
        c = self._t.c
        newest = select(c.at).where(self._is_entry, c.id <= highest_id).order_by(c.id.desc()).limit(1)
        return all(row.at < time for row in self._db.read("audit", newest))

    def _read(self, chosen: Select[Any]) -> list[AuditEntry]:
        rows = self._db.read("audit", chosen)
        return [AuditEntry(r.id, r.at, r.actor, r.action, r.affected, orjson.loads(r.detail)) for r in rows]
