"""Read and write ``relay_logout``, the table of dashboard sessions that a logout has ended."""

from __future__ import annotations

from contextlib import suppress

from sqlalchemy import delete, select
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import from_now, utc_now


class LogoutStore:
    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.logout
        self.table_name = self._t.name

    def add(self, session_id: str, *, keep_seconds: float) -> None:
        """Store a logout, and delete those that are older than ``keep_seconds``."""
        expired = delete(self._t).where(self._t.c.at < from_now(-keep_seconds))
        insert = self._t.insert().values(session_id=session_id, at=utc_now())
        self._db.run("logout", lambda connection: connection.execute(expired))
        # A double click stores the same logout twice.
        with suppress(IntegrityError):
            self._db.run("logout", lambda connection: connection.execute(insert))

    def has(self, session_id: str) -> bool:
        return bool(self._db.read("logout", select(self._t.c.at).where(self._t.c.session_id == session_id)))

    def recent(self, seconds: float) -> frozenset[str]:
        """Return the IDs of the sessions that ended in the last ``seconds``."""
        chosen = select(self._t.c.session_id).where(self._t.c.at >= from_now(-seconds))
        return frozenset(row.session_id for row in self._db.read("logout", chosen))
