"""Consumer group state that is kept in the database, because Redis may lose the groups."""

from __future__ import annotations

import zlib
from collections.abc import Collection
from datetime import timedelta

from sqlalchemy import Connection, delete, func, select

from zzol_relay.base.config.settings import Stream
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.events.entry_ids import added_at, entry_order
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.sql.bookmarks import read_bookmarks
from zzol_relay.recovery.losses.remedy import MAX_CLOCK_SKEW_SECONDS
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
        """Return the shard's state, including its group names, as of the last check for Redis data loss."""
        progress = self._db.run("groups", lambda connection: read_progress(connection, self._db, [key]))
        return progress.shards.get(key, ShardState())

    def retention_of(self, stream: Stream) -> float:
        """Return the stream's retention period, or the deployment's if that keeps entries longer. Runs no query."""
        return self._db.effective_settings.retention_of(stream)

    def bookmarks(self, key: str) -> dict[str, str]:
        """Return each consumer's committed offset, which is the oldest entry that it may still need from the shard."""
        return read_bookmarks(self._db, [key])[key]

    def are_finished(self, consumer: Consumer, key: str, entry_ids: Collection[str]) -> dict[str, bool]:
        """Return whether the consumer has handled or would ignore each entry. Omits those that the outbox lacks."""
        outbox = self._db.tables.outbox.c
        inbox = self._db.tables.inbox.c
        times = [added_at(entry_id) for entry_id in entry_ids]
        margin = timedelta(seconds=MAX_CLOCK_SKEW_SECONDS)
        in_inbox = select(inbox.event_id).where(inbox.consumer == consumer.name, inbox.event_id == outbox.event_id)
        query = select(outbox.stream_entry_id, outbox.event_type, in_inbox.exists()).where(
            # Entry IDs have no index, so narrow the search by the time of publishing.
            outbox.status == Status.PUBLISHED.value,
            outbox.due_at.between(min(times) - margin, max(times) + margin),
            outbox.stream_key == key,
            outbox.stream_entry_id.in_(entry_ids),
        )
        ignores_other_types = consumer.unknown != "leave"
        return {
            entry_id: bool(is_handled) or (ignores_other_types and not consumer.handles(type_))
            for entry_id, type_, is_handled in self._db.read("groups", query)
        }

    def record_start(self, consumer: str, key: str, entry_id: str) -> None:
        """Record that the consumer started after this entry, and so skips everything up to and including it."""
        t = self._t
        milliseconds, number = entry_order(entry_id)
        position = milliseconds * _PER_MILLISECOND + min(number, _PER_MILLISECOND - 1)
        row = {"consumer": consumer, "channel": self._row_channel(key)}

        def work(connection: Connection) -> None:
            connection.execute(delete(t).filter_by(**row))
            # The position may not fit the column: other programs may choose entry IDs that aren't timestamps.
            if 0 < position < 2**63:
                connection.execute(t.insert().values(**row, last_sequence=position, updated_at=utc_now()))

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

    def _row_channel(self, key: str) -> str:
        return f"{self._stream}/start-{zlib.crc32(key.encode()):08x}"
