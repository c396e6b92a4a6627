"""Consumer group state that is kept in the database, because Redis may lose the groups."""

from __future__ import annotations

import zlib

from sqlalchemy import Connection, delete, func, select

from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import seconds_since, utc_now
from zzol_relay.base.deployment.sql.announcements import last_declarations, read_announcements
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.recovery.losses.shard_state import ShardState
from zzol_relay.recovery.losses.sql.verification import read_progress

_PER_MILLISECOND = 1_000_000


class GroupStore:
    """The groups of one stream. A group's start offset and horizon are stored as rows of ``inbox_checkpoint``."""

    def __init__(self, database: Database, stream: str) -> None:
        self._db = database
        self._t = database.tables.checkpoint
        self._stream = stream

    def known(self, key: str) -> ShardState:
        """Return the shard's state, including its group names, as of the last check for Redis data loss."""
        progress = self._db.run("groups", lambda connection: read_progress(connection, self._db, [key]))
        return progress.shards.get(key, ShardState())

    def retention_of(self, stream: Stream) -> float:
        """Return the stream's retention period, or the deployment's if that keeps entries longer. Runs no query."""
        return self._db.effective_settings.retention_of(stream)

    def bookmarks(self, key: str) -> dict[str, str]:
        """Return each consumer's committed offset, which is the oldest entry that it may still need from the shard."""
        return read_bookmarks(self._db, [key])[key]

    def record_start(self, consumer: str, key: str, entry_id: str) -> None:
        """Record that the consumer started after this entry, and so skips everything up to and including it."""
        self._record(consumer, self._row_channel(key), entry_id)

    def record_horizon(self, consumer: str, key: str, entry_id: str) -> None:
        """Record the lowest entry ID that a new group may ever fetch from the outbox."""
        self._record(consumer, self._row_channel(key, "horizon"), entry_id)

    def horizon(self, consumer: str, key: str) -> str:
        """Return the ID from ``record_horizon``, or '' if there is none."""
        chosen = select(self._t.c.last_sequence).filter_by(consumer=consumer, channel=self._row_channel(key, "horizon"))
        rows = self._db.read("groups", chosen)
        return "{}-{}".format(*divmod(rows[0].last_sequence, _PER_MILLISECOND)) if rows else ""

    def declared_consumers(self, heartbeat_interval: float) -> set[str]:
        """Return the stream's consumers that any running process declares."""
        running = [each for each in InstanceStore(self._db).all() if not each.is_silent(heartbeat_interval)]
        declared = (item for each in running for item in each.heartbeat.declared.consumers.items())
        return {name for name, consumer in declared if consumer.stream == self._stream}

    def consumers_with(self, handler: str) -> set[str]:
        """Return the stream's consumers that have this handler function, or had it when they last ran."""
        found = self._db.run_autocommit("groups", lambda each: read_announcements(each, self._db.tables, self._stream))
        return {each.name for each in last_declarations(found) if each.handler == handler}

    def seconds_paused(self) -> float:
        """Return how long an operator has been pausing the stream, or 0."""
        c = self._db.tables.pause.c
        covers = (c.kind == "all") | ((c.kind == "stream") & (c.name == self._stream))
        ((seconds,),) = self._db.read("groups", select(func.max(seconds_since(c.since))).where(covers))
        return float(seconds or 0)

    def _record(self, consumer: str, channel: str, entry_id: str) -> None:
        t = self._t
        milliseconds, number = entry_order(entry_id)
        position = milliseconds * _PER_MILLISECOND + min(number, _PER_MILLISECOND - 1)
        row = {"consumer": consumer, "channel": channel}

        def work(connection: Connection) -> None:
            connection.execute(delete(t).filter_by(**row))
            # The position may not fit the column: other programs may choose entry IDs that aren't timestamps.
            if 0 < position < 2**63:
                # Processes that start together may both get here.
                insert = t.insert().prefix_with("OR IGNORE" if self._db.is_sqlite else "IGNORE")
                connection.execute(insert.values(**row, last_sequence=position, updated_at=utc_now()))

        self._db.run("groups", work)

    def start(self, connection: Connection, consumer: str, key: str) -> tuple[int, int]:
        """Return the ``entry_order`` of the entry after which the consumer started, or (0, 0) if it skipped nothing."""
        c = self._t.c
        layout = self._db.tables.layout.c
        was_resharded = select(layout.name).where(layout.name == self._stream, layout.resharded != 0)
        if connection.execute(was_resharded).first() is None:
            chosen = select(c.last_sequence).filter_by(consumer=consumer, channel=self._row_channel(key))
            return divmod(int(connection.execute(chosen).scalar() or 0), _PER_MILLISECOND)
        # Before resharding, the event may have been in any shard, with a lower counter in the same millisecond. The
        # consumer started on all shards at once, so use the latest start, rounded up to the end of its millisecond.
        in_any_shard = c.channel.startswith(f"{self._stream}/start-", autoescape=True)
        latest = select(func.max(c.last_sequence)).where(c.consumer == consumer, in_any_shard)
        return int(connection.execute(latest).scalar() or 0) // _PER_MILLISECOND, _PER_MILLISECOND

    def _row_channel(self, key: str, kind: str = "start") -> str:
        return f"{self._stream}/{kind}-{zlib.crc32(key.encode()):08x}"
