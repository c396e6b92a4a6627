"""What shows in the database that it was restored, and the new epochs that durable streams get then."""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import Connection, func, select, update

from zzol_relay.core.lifecycle import Status
from zzol_relay.database.app.durable_streams import durable_epochs, new_epoch
from zzol_relay.database.dialect import from_now, utc_now
from zzol_relay.database.operations.audit import write_audit
from zzol_relay.database.servers.connection import Database
from zzol_relay.settings import Settings

__all__ = ["History", "RestoreStore"]

_REUSED = "its sequence is "
"""How ``Delivery`` begins the error of an event whose sequence Redis has seen before."""


class History(NamedTuple):
    """A durable stream at the database's time ``now``. ``version`` is that of the loss check's progress."""

    stream: str
    epoch: str
    reuse_counts_from: datetime
    version: int
    now: datetime


class RestoreStore:
    """Replaces ``durable_epoch`` in ``relay_stream``."""

    def __init__(self, database: Database, settings: Settings) -> None:
        self._db = database
        self._sequence_ttl = settings.sequence_ttl
        self._t = database.tables.layout
        self._version = func.coalesce(select(func.max(database.tables.check.c.version)).scalar_subquery(), 0)

    def histories(self) -> list[History]:
        c = self._t.c
        chosen = select(c.name, c.durable_epoch, c.reuse_counts_from, self._version, utc_now())
        return [History(*row) for row in self._db.read("restores", chosen.where(c.durable_epoch.is_not(None)))]

    def reuses_sequences(self, stream: str, since: datetime) -> bool:
        """Whether a new event has become a dead letter since then, because Redis had seen its sequence."""
        c = self._db.tables.outbox.c
        dead = select(c.id).where(
            c.status == Status.DEAD_LETTER.value,
            c.due_at >= since,
            c.stream_entry_id == "",
            func.substr(c.channel, 1, len(stream) + 1) == f"{stream}:",
            c.last_error.startswith(_REUSED),
        )
        return bool(self._db.read("restores", self._db.tables.by_due(dead).limit(1)))

    def end(self, history: History, *, if_version_below: int | None = None) -> bool:
        """Begin a new epoch. Returns False if another process has, or if the version has come that far by now."""
        change = self._renewal(history.stream).where(self._t.c.durable_epoch == history.epoch)

        def work(connection: Connection) -> bool:
            if if_version_below is not None and connection.execute(select(self._version)).one()[0] >= if_version_below:
                return False
            return connection.execute(change).rowcount == 1

        return self._db.run("restores", work)

    def end_all(self, actor: str) -> list[str]:
        """Begin a new epoch in each durable stream, and note that in the audit log. Returns their names."""

        def work(connection: Connection) -> list[str]:
            durable = sorted(durable_epochs(connection, self._db.tables))
            names = [name for name in durable if connection.execute(self._renewal(name)).rowcount]
            entry: dict[str, Any] = {"action": "database-restored", "affected": len(names)}
            write_audit(connection, self._db.tables, actor=actor, detail={"streams": names}, **entry)
            return names

        return self._db.run("restores", work)

    def _renewal(self, stream: str) -> Any:
        # Channel after channel uses its sequences again, until Redis has forgotten them. That is the same restore.
        values = {"durable_epoch": new_epoch(), "reuse_counts_from": from_now(self._sequence_ttl)}
        return update(self._t).where(self._t.c.name == stream, self._t.c.durable_epoch.is_not(None)).values(values)
