"""The epoch of each durable stream, and how long the outbox keeps each stream's rows.

The clients of a *durable* stream get their offsets from the outbox. Its *epoch* is the generation id of these offsets,
and its ``keep`` is its retention in the outbox.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable

from sqlalchemy import Connection, select, update

from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import Tables


class DurableStore:
    """Reads and writes ``durable_epoch`` and ``keep_ms`` of ``relay_stream``.

    The epoch names the history of the database. Nothing that happens to Redis changes it.
    """

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.layout

    def declare(self, streams: Iterable[Stream]) -> None:
        """Store what these streams say about ``durable`` and ``keep``. ``LayoutStore.declare`` must have run before.

        What a stream leaves out stays as it is. Otherwise a script, or an old process in a rolling restart, would end
        the epoch of all clients and let the cleanup delete their history.
        """
        t = self._t
        changes = []
        for stream in sorted(streams, key=lambda each: each.name):
            change = update(t).where(t.c.name == stream.name)
            if stream.durable:
                switch_on = change.where(t.c.durable_epoch.is_(None))
                changes.append(switch_on.values(durable_epoch=new_epoch(), reuse_counts_from=utc_now()))
            elif stream.durable is not None:
                changes.append(change.values(durable_epoch=None))
            if stream.keep is not None:
                changes.append(change.values(keep_ms=round(stream.keep * 1000)))

        def work(connection: Connection) -> None:
            for each in changes:
                connection.execute(each)

        if changes:
            self._db.run("layouts", work)

    def epochs(self) -> dict[str, str]:
        """The epoch of each durable stream, by its name."""
        return self._db.run("layouts", lambda connection: durable_epochs(connection, self._db.tables))

    def keeps(self) -> dict[str, float]:
        """``keep`` in seconds of each stream that has one, by its name."""
        c = self._t.c
        rows = self._db.read("layouts", select(c.name, c.keep_ms).where(c.keep_ms > 0))
        return {row.name: row.keep_ms / 1000 for row in rows}


def durable_epochs(connection: Connection, tables: Tables) -> dict[str, str]:
    """The epoch of each durable stream, by its name, as this transaction sees it."""
    c = tables.layout.c
    rows = connection.execute(select(c.name, c.durable_epoch).where(c.durable_epoch.is_not(None)))
    return {row.name: row.durable_epoch for row in rows}


def new_epoch() -> str:
    # Random, because a restored database would count to the same number again.
    return f"db-{secrets.token_hex(8)}"
