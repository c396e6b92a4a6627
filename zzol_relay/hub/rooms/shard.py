"""One shard of a stream as a hub sees it: how far the hub has read it, and what came before."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import operator
import time
from collections.abc import Callable

from zzol_relay.base.background.tasks import TaskSet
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
from zzol_relay.subscriptions.subscription import Loss, Subscription, has_projection

ReadStoredEpoch = Callable[[str], str | None]
"""A blocking read of the shard's epoch that the database has stored: '' if it has none, None if the read fails."""

_POLL_SECONDS = 0.02
_ITEM_COST_BYTES = 32
"""Looking at an entry takes about as long as writing this many bytes."""
_CLOCK_DRIFT = 0.999
"""The clock of Redis runs at least so fast, compared with ours."""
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
        self.users = 0
        """A reference count: its rooms, and clients that are about to open one."""
        self._subscription = subscription
        self._incomplete_until = "0-0"
        self._gap_noticed_at = ""
        self._clock_offset = -math.inf
        self._epoch_lock = asyncio.Lock()
        self._cached_epoch = ""
        self._read_stored_epoch = stored_epoch
        self._thread = ThreadPool("hub-epoch")
        self._first_epoch: tuple[str, str] | None = None
        """The cached result of ``first_epoch``, after the epoch for which it is valid."""
        self._reads = TaskSet()
        self._fetch_first_epoch = SharedRead(self._read_first_epoch, self._reads)
        self._history = HistoryReader(
            settings, key, render, max_entries=limits.history_entries, max_bytes=limits.history_bytes
        )
        self.record_quiet = self._history.record_quiet

    @property
    def position(self) -> str:
        """The id of the last entry that was read."""
        return self._subscription.position(self.key)

    @property
    def epoch(self) -> str:
        """The shard's epoch, which changes when Redis loses entries."""
        return self._subscription.epoch(self.key)

    @property
    def known_epoch(self) -> str:
        """The result of ``fetch_epoch`` if it needs no Redis call, or ''."""
        return self.epoch or self._cached_epoch

    @property
    def may_apply_repeats(self) -> bool:
        """Whether this process has a projection of the stream. Unlike listeners, it may need repeats."""
        return has_projection(self._subscription)

    def update_clock(self, entry_id: str) -> None:
        """Update our estimate of Redis's clock, which is at least at the id of an entry that was just read."""
        offset = entry_order(entry_id)[0] / 1000 - _CLOCK_DRIFT * time.monotonic()
        self._clock_offset = max(self._clock_offset, offset)

    def added_by(self, entry_id: str) -> float:
        """The ``time.monotonic()`` at which Redis had this entry at the latest."""
        return ((entry_order(entry_id)[0] + 1) / 1000 - self._clock_offset) / _CLOCK_DRIFT

    async def fetch_epoch(self) -> str:
        """Like ``epoch``, but queries Redis if the shard is not read.

        That result is cached until ``close_if_unused``.
        """
        async with self._epoch_lock:
            if not self.known_epoch:
                self._cached_epoch = await self._history.epoch()
            return self.known_epoch

    async def first_epoch(self) -> str:
        """The present epoch if the shard never had another, or else ''. Raises ``BrokerError`` or ``RefusedError``."""
        if self._first_epoch is not None and self._first_epoch[0] == self.epoch:
            return self._first_epoch[1]
        return await self._fetch_first_epoch()

    async def open(self) -> None:
        """Read the shard, and wait until no entry is left out any more. Raises ``BrokerUnavailableError``."""
        if not self.position:
            await self._subscription.open(self.key)
            # It may share a reader that is just reading the shard again after a loss.
            self._incomplete_until = self._subscription.end(self.key)
        while entry_order(self.position) < entry_order(self._incomplete_until):
            await self._wait_for_next_poll()

    def close_if_unused(self) -> None:
        if not self.users:
            self._subscription.close(self.key)
            if not self._cached_epoch and not self._epoch_lock.locked():
                self._history.disconnect()
        self._cached_epoch = ""

    async def stop(self) -> None:
        await self._reads.end()
        await self._history.close()

    def lost(self, loss: Loss) -> None:
        """Redis has lost entries. The shard is read again, without those entries that were read before."""
        self.losses += 1
        self._incomplete_until = self._subscription.end(self.key)
        self._gap_noticed_at = self.position if isinstance(loss, EntriesMissed) else ""

    def may_have_gap_before(self, entry_id: str) -> bool:
        """Whether a client at this id may have a gap. Unread entries that were trimmed show only at the next check."""
        return bool(self._gap_noticed_at) and entry_order(entry_id) <= entry_order(self._gap_noticed_at)

    async def wait_for(self, entry_id: str) -> None:
        """Wait until the hub has read up to ``entry_id``, or entries were lost."""
        losses = self.losses
        while entry_order(self.position) < entry_order(entry_id) and losses == self.losses:
            await self._wait_for_next_poll()

    async def catch_up(self) -> None:
        """Wait until the hub has read all that the shard has now."""
        await self.wait_for(await self._history.end())

    async def history(self, room: str, after: str, until: str, *, partial: bool) -> PastEntries[Publication]:
        """Read a channel's past entries. The result begins after the last entry that is not recoverable."""
        history = await self._history.read(room, after, until, partial=partial)
        # All callers that have shared the read resume here together, so spread their work.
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
                # Redis is asked again: a worker may have found it emptied, and stored this epoch, in the meantime.
                first = await self._history.first_epoch()
            else:
                first = ""
        self._first_epoch = epoch_at_start, first
        return first

    async def _wait_for_next_poll(self) -> None:
        await asyncio.sleep(_POLL_SECONDS)
        if not self.position:
            raise BrokerUnavailableError(f"{self.key} is not read any more")
