"""A hub's view of one shard: its read position, its epoch and its past entries."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import operator
import time
from collections.abc import Callable

from zzol_relay.base.background.tasks import LoopLocal, TaskSet
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.telemetry import EntriesMissed
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.redis.history import HistoryReader, PastEntries
from zzol_relay.hub.rooms.publication import Publication
from zzol_relay.hub.rooms.shared_read import SharedRead
from zzol_relay.hub.scheduler import HubScheduler
from zzol_relay.hub.wire.codes import try_again
from zzol_relay.subscriptions.subscription import Loss, Subscription, has_projection, is_trimmed

ReadStoredEpoch = Callable[[str], str | None]
"""Reads a shard's epoch from the database (blocking). Returns '' if none is stored, or None if the read fails."""

_POLL_SECONDS = 0.02
_ITEM_COST_BYTES = 32
"""The scheduler cost of examining one entry, which takes about as long as writing this many bytes."""
_MIN_CLOCK_RATE = 0.999
"""The assumed minimum rate of Redis's clock relative to ours."""
_DATA = operator.attrgetter("data")


class HubShard:
    """The hub's reader of one shard. It reads only while the hub has rooms in the shard."""

    def __init__(
        self,
        settings: Settings,
        limits: Limits,
        subscription: Subscription,
        key: str,
        render: Callable[[Entry], Publication | None],
        scheduler: HubScheduler,
        stored_epoch: ReadStoredEpoch,
    ) -> None:
        self.scheduler = scheduler
        self.stream = subscription.stream
        self.key = key
        self.losses = 0
        self.ref_count = 0
        """Reference count of the shard's rooms, plus clients that are about to open one."""
        self._subscription = subscription
        self._incomplete_until = "0-0"
        self._gap_noticed_at = ""
        self._clock_offset = -math.inf
        self._epoch_lock = LoopLocal(asyncio.Lock)
        self._cached_epoch = ""
        self._read_stored_epoch = stored_epoch
        self._thread = ThreadPool("hub-epoch")
        self._first_epoch: tuple[str, str] | None = None
        """The cache for ``first_epoch``: (the epoch in which the result is valid, the result)."""
        self._reads = TaskSet()
        self._fetch_first_epoch = SharedRead(self._read_first_epoch, self._reads)
        self._history = HistoryReader(
            settings, key, render, max_entries=limits.history_entries, max_bytes=limits.history_bytes
        )
        self.record_quiet = self._history.record_quiet
        self.read_end = self._history.end

    @property
    def position(self) -> str:
        """The ID of the last entry that was read."""
        return self._subscription.position(self.key)

    @property
    def epoch(self) -> str:
        """The shard's epoch, which changes when Redis loses entries."""
        return self._subscription.epoch(self.key)

    @property
    def known_epoch(self) -> str:
        """The epoch if it is known without querying Redis, otherwise ''."""
        return self.epoch or self._cached_epoch

    @property
    def may_apply_repeats(self) -> bool:
        """Whether this process has a projection of the stream. Unlike listeners, projections may apply repeats."""
        return has_projection(self._subscription)

    def has_trimmed(self, entry_id: str) -> bool:
        """Return whether Redis no longer had this entry a few seconds ago. This is always true of "0-0"."""
        return is_trimmed(self._subscription, self.key, entry_id)

    def update_clock(self, entry_id: str) -> None:
        """Update our estimate of Redis's clock, using the timestamp in a newly read entry's ID as a lower bound."""
        offset = entry_order(entry_id)[0] / 1000 - _MIN_CLOCK_RATE * time.monotonic()
        self._clock_offset = max(self._clock_offset, offset)

    def latest_add_time(self, entry_id: str) -> float:
        """Return the latest ``time.monotonic()`` at which Redis could have added this entry."""
        return ((entry_order(entry_id)[0] + 1) / 1000 - self._clock_offset) / _MIN_CLOCK_RATE

    async def fetch_epoch(self) -> str:
        """Return the epoch, querying Redis if the hub isn't reading the shard.

        The query result is cached until the next call to ``close_if_unused``.
        """
        async with self._epoch_lock.get():
            if not self.known_epoch:
                self._cached_epoch = await self._history.epoch()
            return self.known_epoch

    async def first_epoch(self) -> str:
        """Return the current epoch if the shard has never had another one, otherwise ''.

        May raise ``BrokerError`` or ``RefusedError``.
        """
        if self._first_epoch is not None and self._first_epoch[0] == self.epoch:
            return self._first_epoch[1]
        return await self._fetch_first_epoch()

    async def open(self) -> None:
        """Start reading the shard, and wait until the reader is past any range in which it skips entries.

        See ``lost`` for why entries are skipped. May raise ``BrokerUnavailableError``.
        """
        if not self.position:
            await self._subscription.open(self.key)
            # The subscription may share a reader that is still rereading the shard after Redis data loss.
            self._incomplete_until = self._subscription.end(self.key)
        while entry_order(self.position) < entry_order(self._incomplete_until):
            await self._wait_for_next_poll()

    def close_if_unused(self) -> None:
        if not self.ref_count:
            self._subscription.close(self.key)
            if not self._cached_epoch and not self._epoch_lock.get().locked():
                self._history.disconnect()
        self._cached_epoch = ""

    async def stop(self) -> None:
        await self._reads.end()
        await self._history.close()

    def lost(self, loss: Loss) -> None:
        """Record a loss of entries. The subscription rereads the shard, skipping the entries it has already seen."""
        self.losses += 1
        self._incomplete_until = self._subscription.end(self.key)
        self._gap_noticed_at = self.position if isinstance(loss, EntriesMissed) else ""

    def may_have_gap_before(self, entry_id: str) -> bool:
        """Return whether a client at ``entry_id`` may have missed entries that were trimmed before the hub read them.

        The reader only detects such a gap at its next check, so it may have delivered later entries in the meantime.
        """
        return bool(self._gap_noticed_at) and entry_order(entry_id) <= entry_order(self._gap_noticed_at)

    async def wait_for(self, entry_id: str) -> None:
        """Wait until the hub has read up to ``entry_id``, or until a loss is detected."""
        losses = self.losses
        while entry_order(self.position) < entry_order(entry_id) and losses == self.losses:
            await self._wait_for_next_poll()

    async def catch_up(self) -> None:
        """Wait until the hub has read everything currently in the shard."""
        await self.wait_for(await self._history.end())

    async def history(self, room: str, after: str, until: str, *, partial: bool) -> PastEntries[Publication]:
        """Read a channel's past entries. If any are unrecoverable, return only those after the last such entry."""
        history = await self._history.read(room, after, until, partial=partial)
        # All callers that shared the read resume at the same time, so spread their work across loop iterations.
        await self.scheduler.take(f"{self.stream}:{room}", _ITEM_COST_BYTES * len(history.items))
        if all(map(_DATA, history.items)):
            return history
        index = max(index for index, item in enumerate(history.items) if not item.data)
        since = history.items[index].id
        items = history.items[index + 1 :]
        return dataclasses.replace(history, verdict="far", since=since, items=items)

    async def _read_first_epoch(self) -> str:
        epoch_at_start = self.epoch
        first = await self._history.first_epoch()
        if first:
            stored = await self._thread.run(self._read_stored_epoch, self.key)
            if stored is None:
                raise try_again("the database is unavailable; try again")
            if stored in ("", first):
                # Check Redis again: in the meantime, a worker may have detected that Redis was emptied, and stored the
                # new epoch in the database.
                first = await self._history.first_epoch()
            else:
                first = ""
        self._first_epoch = epoch_at_start, first
        return first

    async def _wait_for_next_poll(self) -> None:
        await asyncio.sleep(_POLL_SECONDS)
        if not self.position:
            raise BrokerUnavailableError(f"{self.key} is not read any more")
