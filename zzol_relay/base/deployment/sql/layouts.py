"""Store each stream's shard count and retention period, where workers that declare no streams can find them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import Connection, and_, select, update
from sqlalchemy.exc import IntegrityError

from zzol_relay.base.config.retention import row_retention
from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status

_NEWEST_ROWS = 10_000
"""How many recent outbox rows ``has_sent`` searches. The limit is needed because no index covers lookups by shard."""


class StreamLayout(NamedTuple):
    """A row of ``relay_stream``. A ``retention_ms`` of 0 keeps entries forever."""

    shards: int
    retention_ms: int
    has_groups: bool

    @property
    def trim_ms(self) -> int:
        """The age in milliseconds at which publishers trim entries, or 0 if they don't trim."""
        return 0 if self.has_groups else self.retention_ms


class LayoutStore:
    """Reads and writes ``relay_stream``."""

    def __init__(self, database: Database) -> None:
        self._db = database
        self._t = database.tables.layout
        c = self._t.c
        self._all = select(c.name, c.shards, c.retention_ms, c.has_groups)

    def all(self) -> dict[str, StreamLayout]:
        """Return each stream's layout, keyed by stream name."""
        return self._db.run_autocommit("layouts", self._read)

    def declare(self, streams: Iterable[Stream]) -> None:
        """Insert any streams that aren't stored yet."""
        t = self._t
        wanted = {each.name: StreamLayout(each.shards, round(each.retention * 1000), each.groups) for each in streams}

        def work(connection: Connection) -> None:
            for name in sorted(wanted.keys() - self._read(connection).keys()):
                with suppress(IntegrityError), connection.begin_nested():
                    connection.execute(t.insert().values(name=name, **wanted[name]._asdict()))

        if wanted:
            self._db.run("layouts", work)

    def set_trimming(self, name: str, old: StreamLayout, new: StreamLayout) -> bool:
        """Atomically change the stream's ``retention_ms`` and ``has_groups`` from ``old`` to ``new``.

        Return False if the stored values match neither ``old`` nor ``new``.
        """
        c = self._t.c
        is_unchanged = and_(c.retention_ms == old.retention_ms, c.has_groups == int(old.has_groups))
        has_them = and_(c.retention_ms == new.retention_ms, c.has_groups == int(new.has_groups))
        change = update(self._t).where(c.name == name, is_unchanged | has_them)
        change = change.values(retention_ms=new.retention_ms, has_groups=int(new.has_groups))
        return self._db.run_autocommit("layouts", lambda connection: bool(connection.execute(change).rowcount))

    def shards(self) -> dict[str, int]:
        """Return each stream's shard count."""
        return {name: layout.shards for name, layout in self.all().items()}

    def row_retentions(self) -> dict[str, float]:
        """Return each stream's ``row_retention`` in seconds."""
        c = self._t.c
        return {
            name: row_retention((keep_ms or 0) / 1000, retention_ms / 1000)
            for name, keep_ms, retention_ms in self._db.read("layouts", select(c.name, c.keep_ms, c.retention_ms))
        }

    def resharded(self) -> dict[str, int]:
        """Return the shard counts of the streams that an operator has resharded."""
        chosen = select(self._t.c.name, self._t.c.shards).where(self._t.c.resharded != 0)
        return {row.name: row.shards for row in self._db.read("layouts", chosen)}

    def has_sent(self, keys: Sequence[str]) -> bool:
        """Return whether any recent outbox row may have been published to one of these shards."""
        c = self._db.tables.outbox.c
        newest = select(c.stream_key, c.status).order_by(c.id.desc()).limit(_NEWEST_ROWS).subquery()
        sent = select(newest).where(newest.c.stream_key.in_(keys), newest.c.status != Status.PENDING.value)
        return bool(self._db.read("layouts", sent.limit(1)))

    def set_shard_count(self, name: str, old: int, new: int) -> bool:
        """Change a stream's shard count from ``old`` to ``new``, and return whether it changed.

        Do nothing if ``reshard`` set the current count, or if the stream is paused, as it is during resharding.
        """
        t = self._t
        pause = self._db.tables.pause.c
        paused = select(pause.kind).where(pause.name == name).exists()
        change = update(t).where(t.c.name == name, t.c.shards == old, t.c.resharded == 0, ~paused).values(shards=new)
        return self._db.run("layouts", lambda connection: bool(connection.execute(change).rowcount))

    def _read(self, connection: Connection) -> dict[str, StreamLayout]:
        rows = connection.execute(self._all)
        return {name: StreamLayout(shards, retention_ms, bool(groups)) for name, shards, retention_ms, groups in rows}
