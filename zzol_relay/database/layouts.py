"""How the processes have declared each stream. A worker declares none, and reads them here."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import Connection, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.database.connection import Database
from zzol_relay.settings import Stream

__all__ = ["Layout", "LayoutStore"]


class Layout(NamedTuple):
    """A row of ``relay_stream``. A ``retention_ms`` of 0 keeps entries for ever."""

    shards: int
    retention_ms: int
    has_groups: bool

    @property
    def trim_ms(self) -> int:
        """See ``Stream.trim_ms``."""
        return 0 if self.has_groups else self.retention_ms


class LayoutStore:
    """Reads and writes ``relay_stream``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.layout

    def all(self) -> dict[str, Layout]:
        """By the name of the stream."""
        return self._db.run("layouts", self._read)

    def declare(self, streams: Iterable[Stream]) -> None:
        """Store these streams. If processes disagree, the one that has started last decides."""
        t = self._t
        wanted = {each.name: Layout(each.shards, round(each.retention * 1000), each.groups) for each in streams}

        def work(connection: Connection) -> None:
            known = self._read(connection)
            for name, layout in sorted(wanted.items()):
                if name not in known:
                    with suppress(IntegrityError), connection.begin_nested():
                        connection.execute(t.insert().values(name=name, **layout._asdict()))
                elif layout != known[name]:
                    connection.execute(update(t).where(t.c.name == name).values(layout._asdict()))

        if wanted:
            self._db.run("layouts", work)

    def _read(self, connection: Connection) -> dict[str, Layout]:
        c = self._t.c
        rows = connection.execute(select(c.name, c.shards, c.retention_ms, c.has_groups))
        return {name: Layout(shards, retention_ms, bool(groups)) for name, shards, retention_ms, groups in rows}
