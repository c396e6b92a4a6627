"""Detect that the database has lost a consumer's commits, and rewind the shard to the committed offset.

The committed offset, or *bookmark*, is stored in the consumer's database, so a lossy failover reverts it together with
the handlers' changes. The *commit watermark* records what this process knows to be committed: the time the offset was
last saved, and one event ID from each later commit that no other commit has confirmed yet. Every acknowledgment also
stores the watermark in Redis, so that the next lease holder can check it.

For example, suppose that the offset is saved at entry 100, entries up to 120 are handled, and a failover then loses the
last five. The next transaction can't find entry 120's event in the inbox, so it handles nothing. Entries from 100
onward are redelivered, and the inbox deduplicates all but the five lost ones.
"""

from __future__ import annotations

import asyncio
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterable
from datetime import datetime

import msgspec

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.datetimes import decode_datetime, encode_datetime
from zzol_relay.consumers.redis.group import Group, Received, StoredWatermark
from zzol_relay.consumers.sql.bookmarks import BookmarkStore, SavedBookmark
from zzol_relay.recovery.failover.timeline import ABSENCE_MS
from zzol_relay.recovery.losses.shard_state import earlier

_log = get_logger("zzol_relay.consumer")

MAX_UNCHECKED_COMMITS = 20
"""How many commits a task may make in a row without checking the watermark."""
_MAX_FOUND_EVENTS = 64
_HOLD_AFTER_REWIND_SECONDS = ABSENCE_MS / 1000
"""How long the offset is frozen after a rewind.

This gives a ``zzol-relay worker`` time to read the offset and republish any later entries that were already trimmed.
"""


class CommitWatermark(msgspec.Struct, frozen=True):
    """The data that the database must contain unless it has lost commits.

    Other releases read this structure from Redis, so the only safe change is to add fields.

    Attributes:
        deployment: Identifies this installation's tables.
        saved_at: When the offset was last saved.
        committed: Event IDs from this process's most recent commits.
        found: IDs of events that were already in the inbox. They are tracked because the process that committed them
            may have died before acknowledging them and storing its watermark.
    """

    deployment: str = ""
    saved_at: datetime | None = None
    committed: tuple[uuid.UUID, ...] = ()
    found: tuple[uuid.UUID, ...] = ()

    @property
    def events(self) -> tuple[uuid.UUID, ...]:
        return self.committed + self.found

    def holds(self, saved_at: datetime | None, handled: Collection[uuid.UUID]) -> bool:
        """Return whether no commits were lost, given the stored offset's timestamp and the events in the inbox."""
        has_bookmark = self.saved_at is None or (saved_at is not None and saved_at >= self.saved_at)
        return has_bookmark and all(each in handled for each in self.events)

    def is_outdated_by(self, saved: SavedBookmark) -> bool:
        """Return whether another process has saved a newer offset. If so, cleanup may have deleted our inbox rows."""
        return saved.saved_at is not None and (self.saved_at is None or saved.saved_at > self.saved_at)


def has_lost_offset(database: Database, key: str, consumer: str, stored_watermark: str) -> bool:
    """Return whether the database has lost the offset that a consumer last saved, so the consumer has yet to rewind.

    A watermark from another deployment proves nothing, because that consumer saves its offsets elsewhere.
    """
    watermark = _decode(stored_watermark)
    saved = BookmarkStore(database, consumer).read(key, ())
    return watermark.deployment == saved.deployment and not watermark.holds(saved.saved_at, watermark.events)


def _decode(stored_watermark: str | bytes | None) -> CommitWatermark:
    try:
        return msgspec.json.decode(stored_watermark or b"{}", type=CommitWatermark, dec_hook=decode_datetime)
    except msgspec.DecodeError:
        return CommitWatermark()


class Bookmark:
    """Tracks one shard's committed offset and commit watermark.

    ``watermark``, ``position``, ``is_suspect``, ``watermark_for``, ``leave_fast_path``, ``record`` and ``committed``
    may be used from any thread. The ``redis`` callback returns the ID of this process's Redis, or '' if it isn't known
    yet.
    """

    def __init__(
        self, consumer: Consumer, group: Group, store: BookmarkStore, settings: Settings, redis: Callable[[], str]
    ) -> None:
        self.watermark = CommitWatermark()
        self.position = ""
        """The committed offset. Every entry before this ID has been handled."""
        self.is_suspect = False
        """Whether a watermark check has failed. If so, none of the shard's entries are handled until ``resume``."""
        self.has_rewound = False
        self._consumer = consumer
        self._group = group
        self._store = store
        self._redis = redis
        self._resumed_in = ""
        """The ID of the Redis whose offset ``resume`` loaded. Offsets stored for any other Redis must not change."""
        self._thread = ThreadPool("bookmark")
        # Concurrent commits can return in any order, so the last one we see may not be the last one the database made.
        # Keep enough events to cover every commit that overlapped it.
        unchecked = MAX_UNCHECKED_COMMITS if consumer.target.calls_each_event else 0
        self._max_events = 2 * (settings.consumer_concurrency + 1) + unchecked
        # The watermark must expire in Redis before cleanup deletes the rows it refers to, which would look like a loss.
        self._lifetime = min(settings.inbox_retention, settings.checkpoint_retention) / 2
        self._uncommitted: dict[str, tuple[uuid.UUID, bool]] = {}
        self._checked: dict[str, tuple[uuid.UUID, ...]] = {}
        """By entry ID, the watermark events that the entry's transaction has to find before it can commit."""
        self._lock = threading.Lock()
        self._saving = asyncio.Lock()
        self._save_at = 0.0
        self._held_until = 0.0

    @property
    def stored_watermark(self) -> StoredWatermark:
        return StoredWatermark(msgspec.json.encode(self.watermark, enc_hook=encode_datetime), self._lifetime)

    def watermark_for(self, received: Received) -> CommitWatermark:
        """Return the watermark that the entry's transaction is about to check.

        A database loses only its latest commits. If this transaction commits, its event therefore stands for the ones
        that it has checked, and later transactions needn't look for those.
        """
        with self._lock:
            self._checked[received.id] = self.watermark.committed
            return self.watermark

    def leave_fast_path(self, entries: Iterable[Received]) -> None:
        """Undo ``watermark_for``. These events may have older inbox rows, which prove nothing about recent commits."""
        with self._lock:
            for one in entries:
                self._checked.pop(one.id, None)

    def record(self, received: Received, event_id: uuid.UUID, *, is_new: bool) -> None:
        """Record that a transaction added this event to the inbox or found it there. A rollback is still possible."""
        with self._lock:
            self._uncommitted[received.id] = (event_id, is_new)

    def committed(self, lanes: Iterable[Iterable[Received]]) -> None:
        """Add one transaction's entries, grouped by lane, to the watermark. Call this before acknowledging them.

        A single new event is enough to represent the commit. Adding one per lane would evict other workers' commits.
        """
        new: list[uuid.UUID] = []
        found: list[uuid.UUID] = []
        confirmed: list[uuid.UUID] = []
        with self._lock:
            for handled in lanes:
                found_in_lane = []
                for one in handled:
                    checked = self._checked.pop(one.id, ())
                    event_id, is_new = self._uncommitted.pop(one.id, (None, False))
                    if event_id is not None and is_new:
                        new.append(event_id)
                        confirmed += checked
                    elif event_id is not None:
                        found_in_lane.append(event_id)
                found += found_in_lane[-1:]
            unconfirmed = [each for each in self.watermark.committed if each not in confirmed]
            committed = (*unconfirmed, *new[-1:])
            self.watermark = msgspec.structs.replace(
                self.watermark,
                # A task's record may commit just after a failed check. Keep the evidence for ``resume``.
                committed=committed if self.is_suspect else committed[-self._max_events :],
                found=(*self.watermark.found, *found)[-_MAX_FOUND_EVENTS:],
            )

    async def resume(self) -> None:
        """Verify the watermark, and rewind if needed. Call this after acquiring each lease, before reading.

        Database and Redis errors propagate to the caller.
        """
        async with self._saving:
            own = self.watermark
            in_redis = _decode(await self._group.watermark())
            watermarks = [own, in_redis]
            events = {each for watermark in watermarks for each in watermark.events}
            self._resumed_in = self._redis()
            saved = await self._thread.run(self._store.read, self._group.key, events, self._resumed_in)
            current = [watermark for watermark in watermarks if not watermark.is_outdated_by(saved)]
            failed = [watermark for watermark in current if not watermark.holds(saved.saved_at, saved.handled)]
            self.position = saved.position
            if failed:
                await self._rewind(saved, failed[0])
            elif in_redis.saved_at is not None and in_redis.is_outdated_by(saved):
                await self._distrust_acknowledgements()
            self._rebase_watermark(saved, without=own.events)
            # Check that the inbox rows we just found still exist when the offset is saved. It can't advance
            # yet, because the entries that follow it may have to be fetched from the outbox.
            self.is_suspect = not await self._save(lambda: self.position, also=saved.handled)

    async def advance_or_verify(self, limit: Callable[[], str]) -> None:
        """Advance the committed offset. If nothing was handled, just check that the database still has the offset.

        ``limit()`` returns an entry ID that the offset must not pass, or '' if only the pending entries hold it back.
        """
        async with self._saving:
            if self.is_suspect:
                return
            watermark = self.watermark
            oldest, _ = await self._group.oldest_needed()
            has_moved = entry_order(earlier(oldest, limit() or oldest)) > entry_order(self.position)
            if has_moved or watermark.events or time.monotonic() > self._save_at:
                holds = await self._save(limit)
            else:
                saved = await self._thread.run(self._store.read, self._group.key, ())
                holds = watermark.holds(saved.saved_at, saved.handled)
            self.is_suspect = self.is_suspect or not holds

    async def _rewind(self, saved: SavedBookmark, failed: CommitWatermark) -> None:
        start = saved.position
        if not start:
            # No offset is stored, so the database state predates the consumer's first start. If the tables were
            # recreated rather than restored, don't deliver the old events again.
            is_same_tables = failed.deployment == saved.deployment
            if not is_same_tables or self._consumer.start == "end":
                return
            start = "0-0"
        self.position = start
        self.has_rewound = True
        self._held_until = time.monotonic() + _HOLD_AFTER_REWIND_SECONDS
        with self._lock:
            self._uncommitted.clear()
        count = await self._group.deliver_again(start)
        log_fields = {"consumer": self._consumer.name, "stream_key": self._group.key, "entries": count}
        _log.warning(
            "the database has lost commits made by this consumer; the consumer rereads the affected entries",
            extra=log_fields,
        )

    async def _distrust_acknowledgements(self) -> None:
        """Redeliver from the committed offset, because an older copy of Redis may have acks for lost commits.

        For example, Redis is backed up after entry 120 is handled. The database is then restored to entry 100, and the
        consumer catches up to 105. If Redis is now restored from the backup, entries 106 to 120 appear acknowledged
        even though their commits are lost. The same can happen if the consumer has read from another Redis in between.
        """
        oldest, _ = await self._group.oldest_needed()
        if entry_order(oldest) > entry_order(self.position):
            await self._group.deliver_again(self.position)

    async def _save(self, limit: Callable[[], str], also: Collection[uuid.UUID] = ()) -> bool:
        """Save the committed offset. Return False without saving if the watermark check fails."""
        oldest, now_ms = await self._group.oldest_needed()
        oldest = earlier(oldest, limit() or oldest)
        # Read the watermark after querying Redis, so that it covers every entry acknowledged before that query.
        watermark = msgspec.structs.replace(self.watermark, found=(*self.watermark.found, *also))
        # Don't move the offset backward just because a lost group has restarted at 0. The exception is an offset that
        # lies in the future, which means that the Redis clock was set back.
        stays = entry_order(oldest) < entry_order(self.position) and entry_order(self.position)[0] <= now_ms
        is_held = time.monotonic() < self._held_until
        position = self.position if stays or is_held else oldest

        def holds(saved: SavedBookmark) -> bool:
            return watermark.holds(saved.saved_at, saved.handled)

        saved = await self._thread.run(
            self._store.save, self._group.key, position, holds, watermark.events, self._resumed_in
        )
        if saved is None:
            return False
        self.position = position
        self._rebase_watermark(saved, without=watermark.events)
        self._save_at = time.monotonic() + self._lifetime / 2
        await self._group.store_watermark(self.stored_watermark)
        return True

    def _rebase_watermark(self, saved: SavedBookmark, *, without: Collection[uuid.UUID]) -> None:
        """Drop the watermark events that the saved offset now covers, keeping any committed in the meantime."""
        with self._lock:
            self._checked.clear()
            self.watermark = CommitWatermark(
                deployment=saved.deployment,
                saved_at=saved.saved_at,
                committed=tuple(each for each in self.watermark.committed if each not in without),
                found=tuple(each for each in self.watermark.found if each not in without),
            )
