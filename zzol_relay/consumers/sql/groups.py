"""What the database remembers of consumer groups, because Redis may lose them."""

from __future__ import annotations

import zlib

from sqlalchemy import Connection, delete, func, select

from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.recovery.losses.shard_state import ShardState
from zzol_relay.recovery.losses.sql.verification import read_progress

_PER_MILLISECOND = 1_000_000


class GroupStore:
    """The groups of one stream. A group's start offset is stored as a row of ``inbox_checkpoint``."""

    def __init__(self, database: Database, stream: str) -> None:
        self._db = database
        self._t = database.tables.checkpoint
        self._stream = stream

    def known(self, key: str) -> ShardState:
        """The shard as the loss check has last seen it, with the names of its groups."""
        progress = self._db.run("groups", lambda connection: read_progress(connection, self._db, [key]))
        return progress.shards.get(key, ShardState())

    def retention_of(self, stream: Stream) -> float:
        """The stream's retention, or the deployment's if that protects more. It does not query the database."""
        return self._db.effective_settings.retention_of(stream)

    def bookmarks(self, key: str) -> dict[str, str]:
        """By consumer, the entry from which on it may need the shard."""
        return read_bookmarks(self._db, [key])[key]

    def record_start(self, consumer: str, key: str, entry_id: str) -> None:
        """Store that the consumer has started after this entry, and skips all entries up to it."""
        t = self._t
        milliseconds, number = entry_order(entry_id)
        position = milliseconds * _PER_MILLISECOND + min(number, _PER_MILLISECOND - 1)
        row = {"consumer": consumer, "channel": self._lane(key)}

        def work(connection: Connection) -> None:
            connection.execute(delete(t).filter_by(**row))
            # Other programs may choose ids that are not timestamps.
            if 0 < position < 2**63:
                connection.execute(t.insert().values(**row, last_sequence=position, updated_at=utc_now()))

        self._db.run("groups", work)

    def start(self, connection: Connection, consumer: str, key: str) -> tuple[int, int]:
        """The ``entry_order`` of the entry after which the consumer has begun; (0, 0) if it wants all."""
        c = self._t.c
        layout = self._db.tables.layout.c
        was_resharded = select(layout.name).where(layout.name == self._stream, layout.resharded != 0)
        if connection.execute(was_resharded).first() is None:
            chosen = select(c.last_sequence).filter_by(consumer=consumer, channel=self._lane(key))
            return divmod(int(connection.execute(chosen).scalar() or 0), _PER_MILLISECOND)
        # The event may have been in any shard then, and under a lower number of its millisecond. The consumer has begun
        # in all shards at one moment, so the latest start stands for all.
        in_any_shard = c.channel.startswith(f"{self._stream}/start-", autoescape=True)
        latest = select(func.max(c.last_sequence)).where(c.consumer == consumer, in_any_shard)
        return int(connection.execute(latest).scalar() or 0) // _PER_MILLISECOND, _PER_MILLISECOND

    def _lane(self, key: str) -> str:
        return f"{self._stream}/start-{zlib.crc32(key.encode()):08x}"
