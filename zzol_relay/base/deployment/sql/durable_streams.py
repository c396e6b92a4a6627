"""Store each durable stream's epoch, and how long the outbox keeps each stream's rows.

Clients of a *durable* stream get their offsets from the outbox. The stream's *epoch* is the generation ID for those
offsets, and ``keep`` is its retention period in the outbox.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable

from sqlalchemy import Connection, func, select, update

from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import Tables


class DurableStore:
    """Reads and writes the ``durable_epoch`` and ``keep_ms`` columns of ``relay_stream``.

    A durable epoch identifies the database's history, so nothing that happens to Redis changes it.
    """

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.layout

    def declare(self, streams: Iterable[Stream]) -> None:
        """Make streams durable and lengthen their ``keep``. Call ``LayoutStore.declare`` first to create the rows.

        Less safe values are left to ``SettingsSync``. Otherwise, a script or an old process in a rolling restart would
        invalidate every client's epoch and let the cleanup delete their history.
        """
        t = self._t
        changes = []
        for stream in sorted(streams, key=lambda each: each.name):
            change = update(t).where(t.c.name == stream.name)
            if stream.durable:
                switch_on = change.where(t.c.durable_epoch.is_(None))
                changes.append(switch_on.values(durable_epoch=new_epoch()))
            if stream.keep is not None:
                keep_ms = round(stream.keep * 1000)
                changes.append(change.where(func.coalesce(t.c.keep_ms, 0) < keep_ms).values(keep_ms=keep_ms))

        def work(connection: Connection) -> None:
            for each in changes:
                connection.execute(each)

        if changes:
            self._db.run("layouts", work)

    def shorten_keep(self, stream: str, keep: float) -> None:
        c = self._t.c
        keep_ms = round(keep * 1000)
        change = update(self._t).where(c.name == stream, c.keep_ms > keep_ms).values(keep_ms=keep_ms)
        self._db.run("layouts", lambda connection: connection.execute(change))

    def switch_off(self, stream: str) -> None:
        change = update(self._t).where(self._t.c.name == stream).values(durable_epoch=None)
        self._db.run("layouts", lambda connection: connection.execute(change))

    def epochs(self) -> dict[str, str]:
        """Return the epoch of each durable stream, keyed by stream name."""
        return self._db.run("layouts", lambda connection: durable_epochs(connection, self._db.tables))

    def keeps(self) -> dict[str, float]:
        """Return ``keep`` in seconds for each stream that sets it, keyed by stream name."""
        c = self._t.c
        rows = self._db.read("layouts", select(c.name, c.keep_ms).where(c.keep_ms > 0))
        return {row.name: row.keep_ms / 1000 for row in rows}


def durable_epochs(connection: Connection, tables: Tables) -> dict[str, str]:
    """Read the epoch of each durable stream in the caller's transaction, keyed by stream name."""
    c = tables.layout.c
    rows = connection.execute(select(c.name, c.durable_epoch).where(c.durable_epoch.is_not(None)))
    return {row.name: row.durable_epoch for row in rows}


def new_epoch() -> str:
    # Use a random ID, because a counter would repeat earlier values after a database restore.
    return f"db-{secrets.token_hex(8)}"
