"""The single interface between a consumer and the code that recovers from data loss.

These methods affect results only if the database or Redis loses confirmed writes, so you can skip calls to them when
studying the normal flow.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence

from sqlalchemy import Connection

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.data_loss.bookmark import Bookmark
from zzol_relay.consumers.data_loss.repaired import RepairedEntries
from zzol_relay.consumers.data_loss.undone import Screened, UndoneCheck
from zzol_relay.consumers.redis.group import Group, Received, StoredWatermark
from zzol_relay.consumers.sql.bookmarks import BookmarkStore
from zzol_relay.consumers.sql.groups import GroupStore
from zzol_relay.consumers.sql.missing_events import MissingEvents
from zzol_relay.recovery.recovery import ServerIdentities

__all__ = ["ConsumerSafeguards", "Screened"]


class ConsumerSafeguards:
    """One consumer's data loss checks. ``schemas`` is the ``schema_translate_map`` of the handlers' engine."""

    def __init__(
        self,
        consumer: Consumer,
        groups: Sequence[Group],
        *,
        database: Database,
        settings: Settings,
        servers: ServerIdentities,
        schemas: Mapping[str | None, str | None] | None,
    ) -> None:
        def redis_id() -> str:
            return servers.current_redis.id

        store = BookmarkStore(database, consumer.name, schemas)
        dedup_seconds = max(settings.inbox_retention, settings.retention)
        self._bookmarks = {group.key: Bookmark(consumer, group, store, settings, redis_id) for group in groups}
        self._undone = UndoneCheck(store, self._bookmarks, groups, servers.databases, redis_id, dedup_seconds)
        self.missing_events = MissingEvents(database, settings, consumer.name)
        self._repaired = RepairedEntries(consumer, GroupStore(database, consumer.stream.name), dedup_seconds)

    # Called by the shard reader. ``key`` is the shard key.

    async def resume(self, key: str) -> None:
        """Redeliver entries whose commits were lost. Call this after acquiring each lease, before reading."""
        await self._bookmarks[key].resume()

    def must_resume(self, key: str) -> bool:
        return self._bookmarks[key].is_suspect

    def offset(self, key: str) -> str:
        return self._bookmarks[key].position

    async def save_offset(self, key: str, limit: Callable[[], str]) -> None:
        await self._bookmarks[key].advance_or_verify(limit)

    # Called inside a transaction, from any thread.

    def screen(self, connection: Connection, entries: Sequence[Received]) -> Screened:
        """Find the entries that must be skipped (undone) or postponed (in doubt)."""
        return self._undone.screen(connection, entries)

    def screen_condition(self, connection: Connection, received: Received, event_id: uuid.UUID, sequence: int) -> str:
        """Build a SQL condition under which the entry passes ``screen``. Callers must also check ``is_suspect``."""
        return self._undone.screen_condition(connection, received, event_id, sequence)

    def is_suspect(self, received: Received) -> bool:
        """Return whether lost commits that are already known must be redone before this entry."""
        return self._undone.is_suspect(received)

    def is_before_start(self, connection: Connection, received: Received) -> bool:
        """Return whether a repaired event predates the first start of a ``start="end"`` consumer."""
        return self._repaired.is_before_start(connection, received)

    def adjust_for_data_loss(
        self, received: Received, event: InboundEvent, outcome: str | None, checkpoint: int
    ) -> tuple[InboundEvent, int]:
        """Return the event and checkpoint, adjusted so that data loss doesn't make a new event look stale."""
        sequence = event.sequence
        if sequence is not None and sequence <= checkpoint and not outcome and self._undone.reuses_sequence(received):
            # Example: events 8 and 9 were undone, and the checkpoint is 9. Rewind it to 7 to accept the new event 8.
            checkpoint = sequence - 1
        return self._repaired.with_replay_flag(received, event, outcome, checkpoint), checkpoint

    def record(self, received: Received, event_id: uuid.UUID, *, is_new: bool = True) -> None:
        """Record that the transaction adds this event to the inbox, or has found it there."""
        self._bookmarks[received.key].record(received, event_id, is_new=is_new)

    # Called after the commit.

    def committed(self, lanes: Sequence[Sequence[Received]]) -> None:
        """Record one transaction's handled entries, grouped by lane. Call this before acknowledging them."""
        for key in {one.key for handled in lanes for one in handled}:
            self._bookmarks[key].committed([one for one in handled if one.key == key] for handled in lanes)

    def watermark(self, key: str) -> StoredWatermark:
        """Return the watermark to store with each acknowledgment, so the next process can detect lost commits too."""
        return self._bookmarks[key].stored_watermark
