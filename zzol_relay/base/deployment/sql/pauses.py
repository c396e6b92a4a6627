"""Read and write ``relay_pause``, the table of active pauses."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from sqlalchemy import Connection, delete, select
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.deployment.pauses import Pause


class PauseStore:
    """Stores pauses. Each change is committed in the same transaction as its audit log entry."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.pause
        self._all = select(self._t).order_by(self._t.c.kind, self._t.c.name)

    def all(self) -> list[Pause]:
        return [Pause(*row) for row in self._db.read("pauses", self._all)]

    def add(self, kind: str, name: str, reason: str, actor: str) -> bool:
        """Store a pause. Return False if it already exists."""
        insert = self._t.insert().values(kind=kind, name=name, reason=reason, actor=actor[:128], since=utc_now())
        try:
            return self._change("pause", insert, actor, {kind: name, "reason": reason})
        except IntegrityError:
            return False

    def remove(self, kind: str, name: str, actor: str, since: datetime | None = None) -> bool:
        """Delete a pause. Return False if it doesn't exist, or didn't begin at ``since``."""
        t = self._t
        chosen = delete(t).where(t.c.kind == kind, t.c.name == name, *([t.c.since == since] if since else []))
        return self._change("resume", chosen, actor, {kind: name})

    def _change(self, action: str, statement: Any, actor: str, detail: dict[str, str]) -> bool:
        def work(connection: Connection) -> bool:
            if not connection.execute(statement).rowcount:
                return False
            write_audit(connection, self._db.tables, actor=actor, action=action, affected=1, detail=detail)
            return True

        return self._db.run(action, work)
