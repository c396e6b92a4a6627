"""Detects that the database has lost a consumer's commits, and rewinds the shard to the committed offset.

The bookmark is stored in the consumer's database, so a lossy failover reverts it together with the handlers' work. The
*commit watermark* is what this process knows to be committed: the time of the last saved offset, and one event of each
later commit. Each acknowledgement stores the watermark in Redis, for the next process.

For example, the offset is saved at entry 100, and the entries up to 120 are handled. A failover loses the last five.
The next transaction does not find the event of entry 120, and handles nothing. The entries from 100 on are redelivered,
and the inbox deduplicates all but the five.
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
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.datetimes import decode_datetime, encode_datetime
from zzol_relay.consumers.redis.group import Group, Received, StoredWatermark
from zzol_relay.consumers.sql.bookmarks import BookmarkStore, SavedBookmark
from zzol_relay.recovery.failover.timeline import ABSENCE_MS

_log = get_logger("zzol_relay.consumer")

_MAX_FOUND_EVENTS = 64
_HOLD_AFTER_REWIND_SECONDS = ABSENCE_MS / 1000
"""How long the offset stays put after a rewind. A worker reads it meanwhile, and republishes the later entries that
were already trimmed."""


class CommitWatermark(msgspec.Struct, frozen=True):
    """What the database must contain unless it has lost commits. Other releases read it too, so only add fields.

    ``deployment`` identifies the tables. ``committed`` are events of this process's last commits. ``found`` are events
    that the inbox had already: a process may have died between its commit and its acknowledgement.
    """

    deployment: str = ""
    saved_at: datetime | None = None
    committed: tuple[uuid.UUID, ...] = ()
    found: tuple[uuid.UUID, ...] = ()

    @property
    def events(self) -> tuple[uuid.UUID, ...]:
        return self.committed + self.found

    def holds(self, saved_at: datetime | None, handled: Collection[uuid.UUID]) -> bool:
        """Whether a database has lost nothing, given when its offset was saved and which events its inbox has."""
        has_bookmark = self.saved_at is None or (saved_at is not None and saved_at >= self.saved_at)
        return has_bookmark and all(each in handled for each in self.events)

    def is_outdated_by(self, saved: SavedBookmark) -> bool:
        """Whether another process has saved the offset since, so that the cleanup may have deleted these events."""
        return saved.saved_at is not None and (self.saved_at is None or saved.saved_at > self.saved_at)


class Bookmark:
    """The committed offset and the commit watermark of one shard.

    Any thread may use ``watermark``, ``position``, ``is_suspect`` and ``record``. ``redis`` returns the id of this
    process's Redis, or '' while that is unknown.
    """

    def __init__(
        self, consumer: Consumer, group: Group, store: BookmarkStore, settings: Settings, redis: Callable[[], str]
    ) -> None:
        self.watermark = CommitWatermark()
        self.position = ""
        """Every entry before this one has been handled."""
        self.is_suspect = False
        """The watermark check has failed. Nothing of the shard is handled until ``resume``."""
        self.has_rewound = False
        self._consumer = consumer
        self._group = group
        self._store = store
        self._redis = redis
        self._resumed_in = ""
        """The id of the Redis whose offset ``resume`` has used. The offset of any other Redis must not change."""
        self._thread = ThreadPool("bookmark")
        # Commits return in any order. The database's last commit is among those concurrent with our last one.
        self._max_events = 2 * (settings.consumer_concurrency + 1)
        # Redis must forget the watermark before the cleanup deletes its rows.
        self._lifetime = min(settings.inbox_retention, settings.checkpoint_retention) / 2
        self._uncommitted: dict[str, tuple[uuid.UUID, bool]] = {}
        self._uncommitted_lock = threading.Lock()
        self._saving = asyncio.Lock()
        self._save_at = 0.0
        self._held_until = 0.0

    @property
    def stored_watermark(self) -> StoredWatermark:
        return StoredWatermark(msgspec.json.encode(self.watermark, enc_hook=encode_datetime), self._lifetime)

    def record(self, received: Received, event_id: uuid.UUID, *, is_new: bool) -> None:
        """Record that a transaction has added this event to the inbox, or found it there. It may still roll back."""
        with self._uncommitted_lock:
            self._uncommitted[received.id] = (event_id, is_new)

    def committed(self, lanes: Iterable[Iterable[Received]]) -> None:
        """Add one transaction's entries, grouped by channel, to the watermark. Call it before acknowledging them.

        One new event stands for the whole commit. One for each lane would push the other workers' commits out.
        """
        new: list[uuid.UUID] = []
        found: list[uuid.UUID] = []
        for handled in lanes:
            with self._uncommitted_lock:
                recorded = [self._uncommitted.pop(one.id) for one in handled if one.id in self._uncommitted]
            new += [event_id for event_id, is_new in recorded if is_new]
            found += [event_id for event_id, is_new in recorded if not is_new][-1:]
        self.watermark = msgspec.structs.replace(
            self.watermark,
            committed=(*self.watermark.committed, *new[-1:])[-self._max_events :],
            found=(*self.watermark.found, *found)[-_MAX_FOUND_EVENTS:],
        )

    async def resume(self) -> None:
        """Verify the watermark, and rewind if needed. Call it with each new lease, before anything is read.

        Raises the errors of the database and of Redis.
        """
        async with self._saving:
            own = self.watermark
            in_redis = await self._watermark_in_redis()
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
            # What was found must still be there when the new committed offset is saved.
            self.is_suspect = not await self._save(also=saved.handled)

    async def keep(self) -> None:
        """Advance the committed offset. If nothing was handled, only make sure that the database still has it."""
        async with self._saving:
            if self.is_suspect:
                return
            watermark = self.watermark
            oldest, _ = await self._group.oldest_needed()
            has_moved = entry_order(oldest) > entry_order(self.position)
            if has_moved or watermark.events or time.monotonic() > self._save_at:
                holds = await self._save()
            else:
                saved = await self._thread.run(self._store.read, self._group.key, ())
                holds = watermark.holds(saved.saved_at, saved.handled)
            self.is_suspect = self.is_suspect or not holds

    async def _watermark_in_redis(self) -> CommitWatermark:
        try:
            return msgspec.json.decode(
                await self._group.watermark() or b"{}", type=CommitWatermark, dec_hook=decode_datetime
            )
        except msgspec.DecodeError:
            return CommitWatermark()

    async def _rewind(self, saved: SavedBookmark, failed: CommitWatermark) -> None:
        start = saved.position
        if not start:
            # The database is from before the consumer's first start. Recreated tables must not get old events.
            is_same_tables = failed.deployment == saved.deployment
            if not is_same_tables or self._consumer.start == "end":
                return
            start = "0-0"
        self.position = start
        self.has_rewound = True
        self._held_until = time.monotonic() + _HOLD_AFTER_REWIND_SECONDS
        with self._uncommitted_lock:
            self._uncommitted.clear()
        count = await self._group.deliver_again(start)
        log_fields = {"consumer": self._consumer.name, "stream_key": self._group.key, "entries": count}
        _log.warning("the database has lost work of this consumer; it reads these entries again", extra=log_fields)

    async def _distrust_acknowledgements(self) -> None:
        """Redeliver from the committed offset: Redis is an older copy, so its later acks may cover lost commits.

        For example, a copy is made when 120 is handled. The database is restored to 100, and the consumer gets as far
        as 105 again. Then Redis returns with that copy, in which 106 to 120 are acknowledged. The same holds if the
        consumer has read another Redis in between.
        """
        oldest, _ = await self._group.oldest_needed()
        if entry_order(oldest) > entry_order(self.position):
            await self._group.deliver_again(self.position)

    async def _save(self, also: Collection[uuid.UUID] = ()) -> bool:
        """Returns False if the watermark check has failed."""
        oldest, now_ms = await self._group.oldest_needed()
        # Read it after the query to Redis, so that it covers everything that Redis has acknowledged.
        watermark = msgspec.structs.replace(self.watermark, found=(*self.watermark.found, *also))
        # A group that Redis has lost begins again at 0. But a committed offset from the future means that its clock
        # went back.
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
        """Drop the events that the saved offset now covers. Others may have been committed meanwhile."""
        self.watermark = CommitWatermark(
            deployment=saved.deployment,
            saved_at=saved.saved_at,
            committed=tuple(each for each in self.watermark.committed if each not in without),
            found=tuple(each for each in self.watermark.found if each not in without),
        )
