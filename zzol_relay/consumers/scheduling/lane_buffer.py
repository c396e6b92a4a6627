"""Limit the memory used by a consumer's lanes (per-channel queues).

To keep one lane from using up the capacity of the others, each lane's backlog is stored in three tiers:

1. The next entries are held in memory.
2. For the entries after those, only the IDs are kept. They are fetched again through ``to_load`` and ``load``.
3. The rest are *spilled*: only their ID range is kept. They are looked up in the consumer group's pending entries list
   in Redis, through ``to_find`` and ``found``.

Once either of the first two tiers is half full, delayed lanes are evicted from it. A process keeps about
``consumer_capacity`` entries in memory, and stops reading when its handlers can't keep up, or at ``MAX_LANES`` lanes.

Two rules ensure that a lane that could run can always load its first entry:

- A lane's loaded entries are always at its front. Behind an unloaded entry, they would hold memory that no worker can
  free.
- If the first tier is full although the workers have nothing to take, for example because a handler hangs, all entries
  that aren't being handled are evicted from it. The lane then loads its entries even if the tier is still full.

Reads and refills run concurrently, so they can exceed the capacity. The hard limit is twice the capacity or, if that is
more, one lane's entries in addition to those that the workers can take at once.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_state import EntryKey, Lane, QueuedEntry, ResumedRetry, key_of

_IDS_PER_ENTRY = 20
"""The capacity for IDs beyond each lane's first, as a multiple of the capacity for full entries."""
MAX_LANES = 200_000


class LaneBuffer:
    """Keeps about ``capacity`` entries in memory, and up to ``depth`` per lane.

    The scheduler owns ``lanes``, ``retrying`` (the lanes whose backoff has just ended), ``in_retry_slots`` and the
    ``lock`` that guards them. ``on_refill`` is called with the lock held to tell the scheduler that a lane was
    refilled, and ``has_work`` to ask whether any lane is queued or deferred. Only ``holds`` and ``lane_count_if_full``
    may be used outside the event loop's thread.
    """

    def __init__(
        self,
        lanes: Mapping[str, Lane],
        retrying: Collection[str],
        in_retry_slots: Collection[str],
        lock: threading.Lock,
        *,
        on_refill: Callable[[Lane], None],
        has_work: Callable[[], bool],
        capacity: int,
        depth: int,
    ) -> None:
        self._lanes = lanes
        self._retrying = retrying
        self._in_retry_slots = in_retry_slots
        self._lock = lock
        self._on_refill = on_refill
        self._has_work = has_work
        self._capacity = capacity
        self._max_ids = _IDS_PER_ENTRY * capacity
        self._depth = depth
        # For each shard, the names of the lanes that may need entries from it, oldest request first.
        self._to_load: dict[str, dict[str, None]] = {}
        self._to_find: dict[str, dict[str, None]] = {}
        self._held: set[EntryKey] = set()
        self._loaded = 0

    @property
    def free(self) -> int:
        """How many more entries can be added."""
        with self._lock:
            return max(0, min(self._capacity - self._loaded, self._free_ids))

    @property
    def lane_count_if_full(self) -> int:
        """The number of lanes if there is no room for more IDs, otherwise 0. Only waiting lanes can use it all up."""
        return len(self._lanes) if self._free_ids <= 0 else 0

    @property
    def _further_ids(self) -> int:
        """The number of IDs beyond each lane's first."""
        return len(self._held) - len(self._lanes)

    @property
    def _free_ids(self) -> int:
        return min(self._max_ids - self._further_ids, MAX_LANES - len(self._lanes))

    def holds(self, stream_key: str, entry_id: str) -> bool:
        return (stream_key, entry_id) in self._held

    def needed_shards(self) -> list[str]:
        """Return the shards for which ``to_load`` or ``to_find`` may have work."""
        with self._lock:
            return [key for wanted in (self._to_load, self._to_find) for key, names in wanted.items() if names]

    def to_load(self, stream_key: str) -> dict[str, list[str]]:
        """Return the IDs that each lane needs from this shard. Fetch those entries and pass them to ``load``."""
        found: dict[str, list[str]] = {}
        with self._lock:
            names = self._to_load.get(stream_key, {})
            available = self._capacity - self._loaded
            if retries := self._due_retries(stream_key):
                return retries
            if available <= 0 and self._has_work():
                return found
            outdated = []
            for name in names:
                lane = self._lanes.get(name)
                missing = [] if lane is None else self._missing(lane)
                ids = [one.id for one in itertools.takewhile(lambda one: one.key == stream_key, missing)]
                if lane is None or not ids:
                    outdated.append(name)
                elif found and len(ids) > available:
                    break
                elif available > 0 or self._make_room_for(lane):
                    found[name] = ids
                    available -= len(ids)
            for name in outdated:
                del names[name]
        return found

    def load(self, stream_key: str, names: Iterable[str], fetched: Iterable[Received]) -> None:
        """Give these lanes the entries that ``to_load`` requested."""
        by_key = {key_of(one): one for one in fetched}
        with self._lock:
            for name in names:
                lane = self._lanes.get(name)
                if lane is None or lane.delayed:
                    continue
                # Other shards may have used up the capacity during the fetch. The lane then keeps its turn.
                if self._loaded + self._depth > 2 * self._capacity and not self._make_room_for(lane):
                    continue
                self._to_load[stream_key].pop(name, None)
                for item in itertools.islice(lane.items, self._depth):
                    if item.loaded:
                        continue
                    one = by_key.get(key_of(item.received))
                    if one is None:
                        break
                    deliveries = max(one.deliveries, item.received.deliveries)
                    has_own_lane = item.received.has_own_lane
                    item.received = dataclasses.replace(one, deliveries=deliveries, has_own_lane=has_own_lane)
                    item.loaded = True
                    self._loaded += 1
                self._on_refill(lane)

    def to_find(self, stream_key: str) -> tuple[str, str] | None:
        """Return an ID range (first, last) that contains a lane's next entries, or None if no lane needs any.

        Fetch the pending entries in that range and pass them to ``found``.
        """
        with self._lock:
            names = self._to_find.get(stream_key, {})
            while names:
                name = next(iter(names))
                lane = self._lanes.get(name)
                del names[name]
                if lane is not None and stream_key in lane.spilled and self._runs_low(lane):
                    names[name] = None
                    return lane.spilled[stream_key]
            return None

    def found(self, stream_key: str, first: str, last: str, pending: Iterable[tuple[str, Received]]) -> None:
        """Refill lanes with the result of the search that ``to_find`` requested.

        ``pending`` must list every pending entry from ``first`` to ``last`` in order, as (lane name, entry) pairs. Any
        lane whose spilled range starts between those IDs is refilled, so one search can serve many lanes.
        """
        low = entry_order(first)
        high = entry_order(last)
        with self._lock:
            served: dict[str, list[Received]] = {name: [] for name in self._to_find.get(stream_key, ())}
            for name, one in pending:
                served.setdefault(name, []).append(one)
            for name, entries in served.items():
                lane = self._lanes.get(name)
                if lane is None or stream_key not in lane.spilled:
                    continue
                begin, end = lane.spilled[stream_key]
                if not low <= entry_order(begin) <= high:
                    continue
                rest = f"{high[0]}-{high[1] + 1}"
                for one in entries:
                    if entry_order(begin) <= entry_order(one.id) <= entry_order(end) and key_of(one) not in self._held:
                        if not self._has_capacity(lane):
                            rest = one.id
                            break
                        self._append(lane, one)
                if entry_order(rest) > entry_order(end):
                    del lane.spilled[stream_key]
                else:
                    lane.spilled[stream_key] = rest, end
                self._on_refill(lane)

    def first_spilled(self, stream_key: str) -> str | None:
        """Return the shard's lowest entry ID in the third tier, or None if there is none."""
        with self._lock:
            firsts = [lane.spilled[stream_key][0] for lane in self._lanes.values() if stream_key in lane.spilled]
        return min(firsts, key=entry_order, default=None)

    # The scheduler calls the following methods, with the lock held.

    def add(self, lane: Lane, received: Received, retry: ResumedRetry | None) -> None:
        """Add an entry at the end of the lane, in the first tier that has capacity."""
        if lane.spilled or not self._has_capacity(lane):
            lane.spill(received)
            return
        self._append(lane, received)
        if retry is not None:
            lane.items[-1].due_at = time.monotonic() + retry.delay
            lane.items[-1].has_returned = retry.has_returned

    def request_refill(self, lane: Lane) -> None:
        """Register the lane with ``to_load`` or ``to_find`` if it is running low on entries."""
        missing = self._missing(lane)
        if missing:
            self._to_load.setdefault(missing[0].key, {})[lane.name] = None
        if lane.spilled and self._runs_low(lane):
            self._to_find.setdefault(next(iter(lane.spilled)), {})[lane.name] = None

    def evict(self, lane: Lane, keep: int) -> None:
        """If the buffer is filling up, evict entries that the lane can't handle yet. Keep the first ``keep`` IDs."""
        if self._loaded > self._capacity // 2:
            for item in lane.waiting:
                self._unload(item)
            if lane.delayed:
                for item in lane.items:
                    self._unload(item)
        if lane.delayed and self._further_ids > self._max_ids // 2:
            while len(lane.items) > keep:
                item = lane.items.pop()
                self.release(item)
                lane.spill(item.received)

    def stop_waiting(self, lane: Lane) -> None:
        """Put the lane's waiting entries back in front of the others, and evict whatever follows an unloaded one."""
        lane.items.extendleft(reversed(lane.waiting))
        if not all(item.loaded for item in lane.waiting):
            for item in itertools.dropwhile(lambda item: item.loaded, lane.items):
                self._unload(item)
        lane.waiting = []

    def release(self, item: QueuedEntry) -> None:
        if item.loaded:
            self._loaded -= 1
        self._held.discard(key_of(item.received))

    def _due_retries(self, stream_key: str) -> dict[str, list[str]]:
        """Return the first entries that due retries lack. They may exceed the capacity, which a backlog keeps full."""
        wanted = self._to_load.get(stream_key)
        if not wanted or self._loaded + self._depth > 2 * self._capacity:
            return {}
        lanes = [self._lanes[name] for name in (*self._retrying, *self._in_retry_slots) if name in wanted]
        firsts = {lane.name: lane.items[0] for lane in lanes if lane.items and not lane.delayed}
        missing = {name: item.received for name, item in firsts.items() if not item.loaded}
        return {name: [one.id] for name, one in missing.items() if one.key == stream_key}

    def _make_room_for(self, lane: Lane) -> bool:
        """Evict all idle entries and return True if the lane lacks only its first entry, and no other lane can run.

        The evicted lanes are taken, delayed, suspended or waiting, and request a refill when that state ends.
        """
        if self._has_work() or lane.taken or not lane.items or lane.items[0].loaded:
            return False
        for other in self._lanes.values():
            for item in itertools.chain(other.waiting, itertools.islice(other.items, other.taken, None)):
                self._unload(item)
        return True

    def _missing(self, lane: Lane) -> list[Received]:
        """Return the entries to load if the lane has few left in memory.

        With a depth of 100, nothing is loaded as long as the first 50 entries are in memory. After that, the lane is
        topped up to 100. A retrying lane loads only one entry, because it may fail again.
        """
        if lane.delayed:
            return []
        depth = 1 if lane.name in self._retrying else self._depth
        if all(item.loaded for item in itertools.islice(lane.items, (depth + 1) // 2)):
            return []
        return [item.received for item in itertools.islice(lane.items, depth) if not item.loaded]

    def _runs_low(self, lane: Lane) -> bool:
        if lane.delayed or lane.name in self._retrying:
            return False
        return len(lane.items) <= self._depth // 2 and self._has_capacity(lane)

    def _has_capacity(self, lane: Lane) -> bool:
        """Return whether the lane may keep one more ID."""
        size = len(lane.items) + len(lane.waiting)
        reserved = 1 if lane.delayed else self._depth
        if size < reserved:
            return True
        # For example, with a limit of 20,000 IDs, a lane may grow to 2,500 as long as the total stays below 10,000.
        return self._further_ids < self._max_ids // 2 and size < self._max_ids // 8

    def _append(self, lane: Lane, received: Received) -> None:
        item = QueuedEntry(received, loaded=True)
        is_next = len(lane.items) < self._depth and (not lane.items or lane.items[-1].loaded)
        self._loaded += 1
        capacity = self._capacity // 2 if lane.delayed else self._capacity
        if not is_next or self._loaded > capacity:
            self._unload(item)
        self._held.add(key_of(received))
        lane.items.append(item)

    def _unload(self, item: QueuedEntry) -> None:
        if item.loaded:
            item.received = dataclasses.replace(item.received, entry=None)
            item.loaded = False
            self._loaded -= 1
