"""The one interface through which the recovery from data loss enters a consumer.

While both servers keep what they have confirmed, no method changes a result. So you can skip their calls when you read.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence

from sqlalchemy import Connection

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.one_trip import Sql
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.data_loss.bookmark import Bookmark
from zzol_relay.consumers.data_loss.repaired import RepairedEntries
from zzol_relay.consumers.data_loss.undone import Screened, UndoneCheck
from zzol_relay.consumers.redis.group import Group, Received, StoredWatermark
from zzol_relay.consumers.sql.bookmarks import BookmarkStore
from zzol_relay.consumers.sql.groups import GroupStore
from zzol_relay.recovery.recovery import ServerIdentities

__all__ = ["ConsumerSafeguards", "Screened"]


class ConsumerSafeguards:
    """One instance per consumer. ``schemas`` is the ``schema_translate_map`` of the handlers' engine."""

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
        self._repaired = RepairedEntries(consumer, GroupStore(database, consumer.stream.name), dedup_seconds)

    # For the reader of the shard ``key``

    async def resume(self, key: str) -> None:
        """Redeliver the entries whose commits the database has lost. Call it with each new lease, before reading."""
        await self._bookmarks[key].resume()

    def must_resume(self, key: str) -> bool:
        return self._bookmarks[key].is_suspect

    async def save_offset(self, key: str) -> None:
        await self._bookmarks[key].keep()

    # In a transaction, on any thread

    def screen(self, connection: Connection, entries: Sequence[Received]) -> Screened:
        """Find the entries that must not be applied, or not yet."""
        return self._undone.screen(connection, entries)

    def passes_if(self, connection: Connection, received: Received, sequence: int) -> Sql:
        """A condition in SQL under which ``screen`` would not find this entry, unless its shard ``must_resume``."""
        return self._undone.passes_if(connection, received, sequence)

    def is_before_start(self, connection: Connection, received: Received) -> bool:
        """Whether a repair has brought back an event from before the start of a consumer with ``start="end"``."""
        return self._repaired.is_before_start(connection, received)

    def correct(
        self, received: Received, event: InboundEvent, outcome: str | None, checkpoint: int
    ) -> tuple[InboundEvent, int]:
        """The event and the checkpoint to plan with, so that a loss makes no new event look stale."""
        sequence = event.sequence
        if sequence is not None and sequence <= checkpoint and not outcome and self._undone.reuses_sequence(received):
            # The events 8 and 9 were undone, and the checkpoint is 9. A new event 8 sets it to 7, and so is not stale.
            checkpoint = sequence - 1
        return self._repaired.with_replay_flag(received, event, outcome, checkpoint), checkpoint

    def record(self, received: Received, event_id: uuid.UUID, *, is_new: bool = True) -> None:
        """Record that the transaction adds this event to the inbox, or has found it there."""
        self._bookmarks[received.key].record(received, event_id, is_new=is_new)

    # After the commit

    def committed(self, lanes: Sequence[Sequence[Received]]) -> None:
        """Take one transaction's handled entries, grouped by lane. Call it before you acknowledge them."""
        for key in {one.key for handled in lanes for one in handled}:
            self._bookmarks[key].committed([one for one in handled if one.key == key] for handled in lanes)

    def watermark(self, key: str) -> StoredWatermark:
        """What each acknowledgement stores in Redis, so that the next process can detect a loss too."""
        return self._bookmarks[key].stored_watermark
