"""Schedules lanes: one FIFO queue per channel, so that a channel stays in order and does not block the others.

One transaction at a time handles a lane, and different lanes run concurrently. A slow lane yields to the others after
half a second, when its handler returns. ``lane_buffer`` bounds their memory.

Retries never get all workers: see ``retry_slots``. A retry without a free slot waits like a lane in backoff.

``take``, ``take_batch``, ``begin`` and ``next_in`` may be called on any thread, the other methods on the event loop
only.

A lane is *parked* while it waits for a retry slot, and *deferred* while it has only new entries that no handler gets.
"""

from __future__ import annotations

import asyncio
import dataclasses
import heapq
import itertools
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence

from zzol_relay.base.early.lazy_adapters import load
from zzol_relay.base.events.event import MAX_CHANNEL
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.deferred_lanes import DeferredLanes
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.lane_buffer import LaneBuffer
from zzol_relay.consumers.scheduling.lane_state import EntryKey, Lane, QueuedEntry, key_of
from zzol_relay.consumers.scheduling.retry_slots import RetryKind, RetrySlots

SLOW_HANDLER_SECONDS = 0.01
"""A lane whose handler took longer than this for an entry, in seconds, does not join the transaction of other lanes."""
_FULL_BATCH_ENTRIES = 100
"""A batch with this many entries takes no further lane."""
_UNORDERED_LANES = 64
_HANDLER_RETURNED = (FailureKind.FAILED, FailureKind.FAILED_EARLY, FailureKind.ASKED_TO_WAIT)
_MAX_QUEUED_RETRIES = 16
"""At most this many lanes whose backoff has ended are queued ahead of a lane that has not failed."""


def lane_of(stream: str, received: Received) -> str:
    """The name of an entry's lane: its channel, or one of 64 lanes such as ``room/17`` for entries without a key.

    Never raises, whatever the entry contains.
    """
    entry = received.entry
    if entry is None:
        return f"{stream}/gone-{received.id}"
    if entry.channel.startswith(f"{stream}:") and len(entry.channel) <= MAX_CHANNEL:
        return entry.channel
    if "/" in entry.channel:
        today = load("conversion.old_entries.as_today")(stream, entry.fields)  # compat
        if today:
            channel: str = today["subject"].decode()
            return channel
    return f"{stream}/{zlib.crc32((entry.event_id or received.id).encode()) % _UNORDERED_LANES}"


def channel_of(lane: str) -> str:
    # The name of a stream contains neither ":" nor "/".
    stream, _, _ = lane.partition("/")
    return lane if ":" in stream else stream


class Lanes:
    """Schedules the lanes of one consumer in this process.

    They hold up to ``capacity`` entries, and ``depth`` for each lane. ``batch`` is how many entries of a lane are taken
    at once. An entry waits ``gap_timeout`` seconds for earlier ones. An entry that was delivered ``suspect_deliveries``
    times may have crashed its process, so it is taken alone. ``workers`` is how many batches are handled at the same
    time. ``ignores`` tells the entries that no handler gets.
    """

    def __init__(
        self,
        *,
        capacity: int,
        depth: int,
        batch: int,
        gap_timeout: float = 10.0,
        suspect_deliveries: int = 3,
        workers: int = 4,
        ignores: Callable[[Entry | None], bool] = lambda entry: False,
    ) -> None:
        self.ready = asyncio.Event()
        """Set when a lane can be taken, or ``next_in`` has changed."""
        self._depth = depth
        self._batch = batch
        self._gap_timeout = gap_timeout
        self._suspect_deliveries = suspect_deliveries
        self._lock = threading.Lock()
        self._lanes: dict[str, Lane] = {}
        self._queue: deque[Lane] = deque()
        self._delayed: list[tuple[float, int, Lane]] = []
        # Lanes whose delay has ended, until they are taken.
        self._retrying: set[str] = set()
        self._retry_slots: RetrySlots[Lane] = RetrySlots(workers)
        self._suspended: dict[str, Callable[[str], bool]] = {}
        self._ignores = ignores
        # Together, deferred lanes use no more of the buffer than one lane may.
        self._deferred = DeferredLanes(min(depth, _FULL_BATCH_ENTRIES))
        self._took_deferred = False
        self._order = itertools.count()
        self.buffer = LaneBuffer(
            self._lanes, self._retrying, self._lock, on_refill=self._after_change, capacity=capacity, depth=depth
        )
        self._closed = False

    @property
    def ready_count(self) -> int:
        return len(self._queue)

    @property
    def is_empty(self) -> bool:
        return not self._lanes

    @property
    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        """Let ``take`` return nothing from now on."""
        self._closed = True

    def add(self, name: str, received: Received) -> bool:
        """Add an entry at the end of its lane. False if the lane holds it already."""
        with self._lock:
            if self.buffer.holds(received.key, received.id):
                return False
            lane = self._lanes.get(name) or self._lanes.setdefault(name, Lane(name))
            self.buffer.add(lane, received)
            self._after_change(lane)
        return True

    def drop_shard(self, stream_key: str) -> dict[str, int]:
        """Forget the entries of a shard that this process reads no more. Returns their deliveries, by id."""
        dropped = {}
        with self._lock:
            for lane in tuple(self._lanes.values()):
                ours = [item for item in (*lane.items, *lane.waiting) if item.received.key == stream_key]
                if lane.skipped.pop(stream_key, None) or ours:
                    for item in ours:
                        self.buffer.release(item)
                        dropped[item.received.id] = item.received.deliveries
                    lane.items = deque(item for item in lane.items if item.received.key != stream_key)
                    lane.waiting = [item for item in lane.waiting if item.received.key != stream_key]
                    self._after_change(lane)
        return dropped

    def running(self, stream_key: str) -> set[str]:
        """The lanes in which a batch of this shard is running, also after ``drop_shard``."""
        with self._lock:
            return {lane.name for lane in self._lanes.values() if lane.taken and lane.taken_from == stream_key}

    def suspend(self, stream_key: str, is_suspended: Callable[[str], bool]) -> None:
        """Let ``take`` skip these lanes of a shard, and resume its others."""
        with self._lock:
            self._suspended[stream_key] = is_suspended
            self._requeue()

    def resume(self, stream_key: str) -> None:
        with self._lock:
            if self._suspended.pop(stream_key, None):
                self._requeue()

    def idle_entries(self, stream_key: str, *, running: int | None = None) -> list[Received]:
        """The entries of a shard that no transaction is handling. Of a batch, at most ``running`` count as handled."""
        with self._lock:
            items: list[QueuedEntry] = []
            for lane in self._lanes.values():
                busy = lane.taken if running is None else min(lane.taken, running)
                if lane.is_ahead:
                    busy = 0
                items += [*itertools.islice(lane.items, busy, None), *lane.waiting]
        return [item.received for item in items if item.received.key == stream_key]

    def take(self, *, joining: bool = False, max_entries: int | None = None) -> LaneBatch | None:
        """Take the next entries of the lane that has been ready for longest. Return them with ``release_batch``.

        ``joining``: they join a transaction that has begun. Lanes that are slow or may fail are left out then.
        ``max_entries``: the caller needs at most this many, after the ignored ones at the front.
        """
        with self._lock:
            if self._closed:
                return None
            if not joining:
                self._unpark()
                self._end_delays()
            passed: list[Lane] = []
            try:
                while self._queue:
                    lane = self._queue.popleft()
                    is_loaded = lane.items and lane.items[0].loaded
                    if not is_loaded or (self._suspended and self._is_suspended(lane)):
                        lane.queued = False
                        continue
                    batch = self._next_lane_batch(lane, max_entries)
                    redelivered = any(one.needs_counting for one in batch.entries)
                    retry = _retry_of(lane, batch)
                    if joining and (retry or lane.seconds > SLOW_HANDLER_SECONDS or lane.waiting or redelivered):
                        lane.was_passed = True
                        passed.append(lane)
                        continue
                    lane.was_passed = False
                    lane.queued = False
                    self._retrying.discard(lane.name)
                    if retry and not self._retry_slots.take(lane.name, retry):
                        self._park(lane, retry)
                        continue
                    lane.take(len(batch.entries))
                    return batch
                return None
            finally:
                self._queue.extendleft(reversed(passed))

    def take_batch(self, size: int, *, max_entries: int) -> list[LaneBatch]:
        """Take up to ``size`` lanes for one transaction. Call ``begin`` as each starts, and ``put_back`` the rest."""
        if deferred := self._take_deferred():
            return deferred
        first = self.take(max_entries=max_entries)
        if first is None:
            return []
        lane_batches = [first]
        entries = len(first.entries)
        # The others would have to wait for its retry, or until Redis has recorded its delivery.
        is_shared = not first.alone and not any(one.needs_counting for one in first.entries)
        while (
            is_shared
            and len(lane_batches) < size
            and entries < _FULL_BATCH_ENTRIES
            and self._lanes[first.lane].seconds <= SLOW_HANDLER_SECONDS
        ):
            batch = self.take(joining=True, max_entries=max_entries)
            if batch is None:
                break
            self._lanes[batch.lane].is_ahead = True
            lane_batches.append(batch)
            entries += len(batch.entries)
        return lane_batches

    def begin(self, batch: LaneBatch) -> None:
        self._lanes[batch.lane].is_ahead = False

    def put_back(self, batches: Sequence[LaneBatch]) -> None:
        """Return unstarted lanes to the front of the queue, after the lanes that they had overtaken."""
        with self._lock:
            passed = []
            while self._queue and self._queue[0].was_passed:
                passed.append(self._queue.popleft())
            for batch in reversed(batches):
                lane = self._lanes[batch.lane]
                lane.taken = 0
                lane.is_ahead = False
                self._after_change(lane, goes_first=True)
            self._queue.extendleft(reversed(passed))

    def release_batch(self, result: LaneResult) -> None:
        """Return a lane after its batch was handled, or failed."""
        now = time.monotonic()
        with self._lock:
            lane = self._lanes[result.batch.lane]
            if result.keeps_lane:
                self._remove_taken(lane, _identities(result.handled))
                return
            keep = self._sort_taken(lane, result, now)
            if result.handled and lane.waiting:
                # They may have waited for one of the handled entries.
                keep += len(lane.waiting)
                lane.stop_waiting()
            was_retry = self._retry_slots.free(lane.name)
            lane.learn_from(result, now, was_retry=was_retry)
            if result.retry_in > 0:
                heapq.heappush(self._delayed, (now + result.retry_in, next(self._order), lane))
                lane.delayed = True
            self.buffer.evict(lane, keep)
            self._after_change(lane)
        if was_retry or result.retry_in > 0:
            self.ready.set()

    def retry_now(self, names: Collection[str]) -> None:
        """End the delay of these lanes."""
        with self._lock:
            self._delayed = [(0.0 if lane.name in names else at, order, lane) for at, order, lane in self._delayed]
            heapq.heapify(self._delayed)
        self.ready.set()

    def flush_deferred(self) -> None:
        with self._lock:
            self._deferred.make_due()
        self.ready.set()

    async def keep_flushing_deferred(self) -> None:
        while True:
            await self._deferred.wait()
            self.flush_deferred()

    def end_long_waits(self) -> None:
        """Let entries continue that have waited ``gap_timeout`` seconds for earlier ones."""
        with self._lock:
            for lane in [lane for lane in self._lanes.values() if lane.waiting and not lane.taken]:
                if any(map(self._has_waited, lane.waiting)):
                    lane.stop_waiting()
                    self._after_change(lane)

    def next_in(self) -> float | None:
        """Seconds until a lane can be taken, or None if none is scheduled."""
        with self._lock:
            if self._closed:
                return None
            if self._queue or self._deferred.is_due or self._retry_slots.kinds_to_unpark():
                return 0.0
            if self._delayed and len(self._retrying) < _MAX_QUEUED_RETRIES:
                return max(0.0, self._delayed[0][0] - time.monotonic())
            return None

    def _take_deferred(self) -> list[LaneBatch]:
        """A batch of deferred lanes, if they are due. They alternate with other lanes, so that neither starve."""
        with self._lock:
            self._took_deferred = self._deferred.is_due and not self._took_deferred and not self._closed
        return self.take_deferred_now() if self._took_deferred else []

    def take_deferred_now(self) -> list[LaneBatch]:
        """A batch of deferred lanes, also if they are not due, or after ``close``."""
        with self._lock:
            batches = []
            for name in self._deferred.take():
                lane = self._lanes[name]
                batch = self._next_lane_batch(lane, None)
                lane.take(len(batch.entries))
                lane.is_ahead = True
                batches.append(batch)
            return batches

    def _is_suspended(self, lane: Lane) -> bool:
        is_suspended = self._suspended.get(lane.items[0].received.key)
        return is_suspended is not None and is_suspended(lane.name)

    def _requeue(self) -> None:
        for lane in tuple(self._lanes.values()):
            self._after_change(lane)

    def _may_defer(self, lane: Lane) -> bool:
        is_scheduled = lane.taken or lane.queued or lane.delayed or lane.name in self._retrying
        has_failed = lane.alone or lane.limit or lane.failed_slowly
        if is_scheduled or has_failed or lane.waiting or lane.skipped or not 0 < len(lane.items) < self._batch:
            return False
        return all(self._is_ignored(item) and item.is_new for item in lane.items)

    def _is_ignored(self, item: QueuedEntry) -> bool:
        return item.loaded and self._ignores(item.received.entry)

    def _next_lane_batch(self, lane: Lane, wanted: int | None) -> LaneBatch:
        def fits(item: QueuedEntry) -> bool:
            return item.loaded and item.received.deliveries < self._suspect_deliveries

        alone = lane.alone > 0 or not fits(lane.items[0])
        max_entries = min(self._batch, lane.limit or self._batch)
        items = [lane.items[0]] if alone else list(itertools.takewhile(fits, itertools.islice(lane.items, max_entries)))
        waited = frozenset(item.received.id for item in items if self._has_waited(item))
        # Entries whose gap timeout has expired are sorted within their batch, so they must stay together.
        if not waited and wanted is not None:
            ignored = list(itertools.takewhile(self._is_ignored, items))
            items = items[: len(ignored) + wanted]
        return LaneBatch(
            lane=lane.name,
            entries=tuple(item.received for item in items),
            alone=alone,
            waited=waited,
            limit=lane.limit,
            backlog=len(lane.items),
            is_suspect=not fits(items[0]) and not items[0].has_returned,
        )

    def _sort_taken(self, lane: Lane, result: LaneResult, now: float) -> int:
        """Forget the handled entries, and keep the others in order. Returns how many ids the lane needs in any case."""
        handled = _identities(result.handled)
        waiting = _identities(result.waiting)
        refunded = {key_of(one) for one in result.refunded}
        failed = key_of(result.batch.entries[0]) if result.failure_kind is FailureKind.FAILED else None
        tried = key_of(result.batch.entries[0]) if result.failure_kind in _HANDLER_RETURNED else None
        remaining: list[QueuedEntry] = []
        keep = 1
        # Look at the lane's own entries: some of the batch may have been dropped meanwhile.
        for _ in range(min(lane.taken, len(lane.items))):
            item = lane.items.popleft()
            one = item.received
            if (key_of(one), one.generation) in handled:
                self.buffer.release(item)
            elif (key_of(one), one.generation) in waiting:
                lane.waiting.append(item)
                item.waiting_since = item.waiting_since or now
            else:
                remaining.append(item)
                if key_of(one) == tried:
                    item.has_returned = True
                    one = dataclasses.replace(one, was_tried_here=True)
                    item.received = one
                if key_of(one) == failed:
                    item.received = dataclasses.replace(one, deliveries=one.deliveries + 1)
                    keep = len(remaining)
                elif key_of(one) in refunded:
                    item.received = dataclasses.replace(one, is_counted=False)
        lane.items.extendleft(reversed(remaining))
        lane.taken = 0
        return keep

    def _remove_taken(self, lane: Lane, handled: Collection[tuple[EntryKey, str]]) -> None:
        for item in list(itertools.islice(lane.items, lane.taken)):
            if (key_of(item.received), item.received.generation) in handled:
                lane.items.remove(item)
                self.buffer.release(item)
                lane.taken -= 1

    def _park(self, lane: Lane, retry: RetryKind) -> None:
        """Let a lane wait for a retry slot."""
        lane.delayed = True
        self._retry_slots.park(lane, retry)
        self.buffer.evict(lane, self._depth)

    def _unpark(self) -> None:
        """Give free retry slots to parked lanes. They have already waited in the queue, so they go first."""
        while (unparked := self._retry_slots.unpark()) is not None:
            lane, retry = unparked
            lane.delayed = False
            # Its shard may have been dropped meanwhile.
            if self._lanes.get(lane.name) is lane:
                self._retry_slots.take(lane.name, retry)
                lane.queued = True
                self._queue.appendleft(lane)
                self._after_change(lane)

    def _has_waited(self, item: QueuedEntry) -> bool:
        return item.waiting_since is not None and time.monotonic() - item.waiting_since >= self._gap_timeout

    def _end_delays(self) -> None:
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now and len(self._retrying) < _MAX_QUEUED_RETRIES:
            _, _, lane = heapq.heappop(self._delayed)
            lane.delayed = False
            # Its shard may have been dropped meanwhile.
            if self._lanes.get(lane.name) is lane:
                self._retrying.add(lane.name)
                self._after_change(lane)

    def _after_change(self, lane: Lane, *, goes_first: bool = False) -> None:
        """After any change of a lane: defer it, queue it, request the entries that it needs, or remove it."""
        if self._may_defer(lane):
            self._deferred.add(lane)
            if self._deferred.is_due:
                self.ready.set()
            return
        self._deferred.discard(lane.name)
        if not lane.items and lane.name in self._retrying:
            self._retrying.remove(lane.name)
            self.ready.set()
        if not lane.items and not lane.taken and self._retry_slots.free(lane.name):
            self.ready.set()
        if not (lane.items or lane.waiting or lane.skipped or lane.taken):
            del self._lanes[lane.name]
            return
        if lane.delayed:
            return
        if lane.items and lane.items[0].loaded and not lane.taken and not lane.queued:
            lane.queued = True
            if goes_first:
                self._queue.appendleft(lane)
            else:
                self._queue.append(lane)
            self.ready.set()
        self.buffer.request_refill(lane)


def _retry_of(lane: Lane, batch: LaneBatch) -> RetryKind | None:
    if lane.failed_slowly:
        return RetryKind.SLOW
    if batch.alone or batch.limit:
        return RetryKind.QUICK
    return None


def _identities(entries: Iterable[Received]) -> set[tuple[EntryKey, str]]:
    """The keys with their generations, because Redis may reuse an id after it has lost data."""
    return {(key_of(one), one.generation) for one in entries}
