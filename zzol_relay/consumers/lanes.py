"""Lanes: queues that keep the entries of a channel in order and let other channels pass.

All entries of a channel are in one lane. A lane is handled by one transaction at a time; different lanes are handled
side by side. The backlog of a lane cannot use up the room of the others, because it is kept in three ways:

1. Its next entries are in memory.
2. Of those behind them only the ids are kept, and ``load`` brings the entries back.
3. Of all further ones only the first and the last id are kept, and ``found`` brings them back. Redis has them among the
   pending entries of the group.

A lane that has to wait gives up the first two as soon as half of their room is in use. So a process keeps about
``consumer_capacity`` entries in memory. It stops reading when its handlers cannot keep up, or when about ten times that
many lanes wait. A slow lane lets the others go first after half a second, when its handler returns.

Retries never get all workers: see ``retry_places``. A retry that finds no place waits like a lane with a delay.

``take``, ``take_page``, ``begin``, ``next_in`` and ``holds`` may be called on any thread, the other methods on the
event loop only.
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
from collections.abc import Collection, Iterable, Sequence

from zzol_relay.base.early.lazy_adapters import load
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import MAX_CHANNEL
from zzol_relay.consumers.batches import Batch, BatchResult, Trouble
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.retry_places import Retry, RetryPlaces

SLOW = 0.01
"""A lane whose handler took longer than this for an entry, in seconds, does not join the transaction of other lanes."""
_FULL_PAGE = 100
"""A page with so many entries takes no further lane."""
_UNORDERED_LANES = 64
_IDS_PER_ENTRY = 20
"""How many ids are kept for each entry that may be in memory."""
_RETRIES_AT_ONCE = 16
"""At most so many lanes whose delay has ended stand in the queue before a lane that has not failed."""
_SLOW_FAILURE = 1.0
"""Seconds from which on a failure is slow, such as a timeout."""

_Key = tuple[str, str]
"""The key of a shard, and the id of an entry."""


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


@dataclasses.dataclass(slots=True)
class _Slot:
    """An entry in a lane. Unless it is ``loaded``, ``received`` has only its id."""

    received: Received
    loaded: bool = False
    waiting_since: float | None = None
    has_returned: bool = False
    """Its handler has raised an error in this process, so it is not a crash suspect."""


@dataclasses.dataclass(slots=True)
class _Lane:
    name: str
    slots: deque[_Slot] = dataclasses.field(default_factory=deque)
    waiting: list[_Slot] = dataclasses.field(default_factory=list)
    """Entries that wait for earlier events."""
    skipped: dict[str, tuple[str, str]] = dataclasses.field(default_factory=dict)
    """By shard, the first and the last id between which the lane has more entries behind ``slots``."""
    taken: int = 0
    """How many of its entries a transaction is handling."""
    taken_at: float = 0.0
    is_ahead: bool = False
    """It is in a page, and its turn has not come yet."""
    was_passed: bool = False
    """It cannot join a transaction, and a lane behind it has joined one."""
    queued: bool = False
    delayed: bool = False
    """It waits for its time, or for a place among the retries."""
    alone: int = 0
    """How many of the next entries need their own transaction."""
    limit: int | None = None
    failed_slowly: bool = False
    seconds: float = 0.0

    def learn_from(self, result: BatchResult, now: float, *, was_retry: bool) -> None:
        """Set what its next batch may be like."""
        taken = len(result.batch.entries)
        # After a batch of 10 has failed as a whole, the lane's next 10 entries get a transaction each.
        self.alone = max(self.alone, taken) if result.alone else max(0, self.alone - taken)
        self.limit = result.limit
        self.seconds = result.seconds
        # If a first try has failed together with other lanes, any of them may have been the slow one.
        has_failed = result.trouble in (Trouble.FAILED, Trouble.DEAD) or (was_retry and not result.handled)
        self.failed_slowly = has_failed and now - self.taken_at >= _SLOW_FAILURE

    def stop_waiting(self) -> None:
        """Put the waiting entries back in front of the others."""
        self.slots.extendleft(reversed(self.waiting))
        self.waiting = []

    def skip(self, received: Received) -> None:
        first, last = self.skipped.get(received.key, (received.id, received.id))
        self.skipped[received.key] = min(first, received.id, key=entry_order), max(last, received.id, key=entry_order)


class Lanes:
    """The lanes of one consumer in this process.

    They hold up to ``capacity`` entries, and ``depth`` for each lane. ``batch`` is how many entries of a lane are taken
    at once. An entry waits ``patience`` seconds for earlier ones. An entry that was delivered ``suspect`` times may
    have crashed its process, so it is taken alone. ``workers`` is how many batches are handled at the same time.
    """

    def __init__(
        self, *, capacity: int, depth: int, batch: int, patience: float = 10.0, suspect: int = 3, workers: int = 4
    ) -> None:
        self.ready = asyncio.Event()
        """Set when a lane can be taken, or ``next_in`` has changed."""
        self._capacity = capacity
        self._max_ids = _IDS_PER_ENTRY * capacity
        self._depth = depth
        self._batch = batch
        self._patience = patience
        self._suspect = suspect
        self._lock = threading.Lock()
        self._lanes: dict[str, _Lane] = {}
        self._queue: deque[_Lane] = deque()
        self._delayed: list[tuple[float, int, _Lane]] = []
        # Lanes whose delay has ended, until they are taken.
        self._retrying: set[str] = set()
        self._places: RetryPlaces[_Lane] = RetryPlaces(workers)
        # By shard, the names of lanes that may need entries from it, the oldest request first.
        self._to_load: dict[str, dict[str, None]] = {}
        self._to_find: dict[str, dict[str, None]] = {}
        self._order = itertools.count()
        self._held: set[_Key] = set()
        self._loaded = 0
        self._closed = False

    @property
    def free(self) -> int:
        """How many more entries can be added."""
        with self._lock:
            return max(0, min(self._capacity - self._loaded, self._max_ids - len(self._held)))

    @property
    def filled_by(self) -> int:
        """The number of lanes, if they have used up the room for ids, and otherwise 0. Only lanes that wait do that."""
        return len(self._lanes) if len(self._held) >= self._max_ids else 0

    @property
    def ready_count(self) -> int:
        return len(self._queue)

    @property
    def is_empty(self) -> bool:
        return not self._lanes

    @property
    def is_closed(self) -> bool:
        return self._closed

    def holds(self, stream_key: str, entry_id: str) -> bool:
        return (stream_key, entry_id) in self._held

    def close(self) -> None:
        """Let ``take`` return nothing from now on."""
        self._closed = True

    def add(self, name: str, received: Received) -> bool:
        """Add an entry at the end of its lane. False if the lane holds it already."""
        with self._lock:
            if _key(received) in self._held:
                return False
            lane = self._lanes.get(name) or self._lanes.setdefault(name, _Lane(name))
            if lane.skipped or not self._has_room(lane):
                lane.skip(received)
            else:
                self._append(lane, received)
            self._after_change(lane)
        return True

    def drop_shard(self, stream_key: str) -> dict[str, int]:
        """Forget the entries of a shard that this process reads no more. Returns their deliveries, by id."""
        dropped = {}
        with self._lock:
            for lane in tuple(self._lanes.values()):
                ours = [slot for slot in (*lane.slots, *lane.waiting) if slot.received.key == stream_key]
                if lane.skipped.pop(stream_key, None) or ours:
                    for slot in ours:
                        self._forget(slot)
                        dropped[slot.received.id] = slot.received.deliveries
                    lane.slots = deque(slot for slot in lane.slots if slot.received.key != stream_key)
                    lane.waiting = [slot for slot in lane.waiting if slot.received.key != stream_key]
                    self._after_change(lane)
        return dropped

    def idle_entries(self, stream_key: str, *, running: int | None = None) -> list[Received]:
        """The entries of a shard that no transaction is handling. Of a batch, at most ``running`` count as handled."""
        with self._lock:
            slots: list[_Slot] = []
            for lane in self._lanes.values():
                busy = lane.taken if running is None else min(lane.taken, running)
                if lane.is_ahead:
                    busy = 0
                slots += [*itertools.islice(lane.slots, busy, None), *lane.waiting]
        return [slot.received for slot in slots if slot.received.key == stream_key]

    def take(self, *, joining: bool = False, most: int | None = None) -> Batch | None:
        """Take the next entries of the lane that has been ready for longest. Return them with ``give_back``.

        ``joining``: they join a transaction that has begun. Lanes that are slow or may fail are left out then.
        ``most``: more entries than this are of no use.
        """
        with self._lock:
            if self._closed:
                return None
            if not joining:
                self._unpark()
                self._end_delays()
            passed: list[_Lane] = []
            try:
                while self._queue:
                    lane = self._queue.popleft()
                    if not (lane.slots and lane.slots[0].loaded):
                        lane.queued = False
                        continue
                    batch = self._next_batch(lane, most)
                    redelivered = any(one.needs_counting for one in batch.entries)
                    retry = _retry_of(lane, batch)
                    if joining and (retry or lane.seconds > SLOW or lane.waiting or redelivered):
                        lane.was_passed = True
                        passed.append(lane)
                        continue
                    lane.was_passed = False
                    lane.queued = False
                    self._retrying.discard(lane.name)
                    if retry and not self._places.take(lane.name, retry):
                        self._park(lane, retry)
                        continue
                    lane.taken = len(batch.entries)
                    lane.taken_at = time.monotonic()
                    return batch
                return None
            finally:
                self._queue.extendleft(reversed(passed))

    def take_page(self, size: int, *, most: int) -> list[Batch]:
        """``take`` up to ``size`` lanes. Call ``begin`` for each whose turn comes, and ``put_back`` for the others."""
        first = self.take(most=most)
        if first is None:
            return []
        page = [first]
        entries = len(first.entries)
        # The others would have to wait for its retry, or until Redis has noted its delivery.
        is_shared = not first.alone and not any(one.needs_counting for one in first.entries)
        while is_shared and len(page) < size and entries < _FULL_PAGE and self._lanes[first.lane].seconds <= SLOW:
            batch = self.take(joining=True, most=most)
            if batch is None:
                break
            self._lanes[batch.lane].is_ahead = True
            page.append(batch)
            entries += len(batch.entries)
        return page

    def begin(self, batch: Batch) -> None:
        self._lanes[batch.lane].is_ahead = False

    def put_back(self, batches: Sequence[Batch]) -> None:
        """Return lanes whose turn has not come. They go first, but for the lanes that they have passed."""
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

    def give_back(self, result: BatchResult) -> None:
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
            lane.learn_from(result, now, was_retry=self._places.free(lane.name))
            if result.retry_in > 0:
                heapq.heappush(self._delayed, (now + result.retry_in, next(self._order), lane))
                lane.delayed = True
            self._make_room(lane, keep)
            self._after_change(lane)
        self.ready.set()

    def retry_now(self, names: Collection[str]) -> None:
        """End the delay of these lanes."""
        with self._lock:
            self._delayed = [(0.0 if lane.name in names else at, order, lane) for at, order, lane in self._delayed]
            heapq.heapify(self._delayed)
        self.ready.set()

    def needed_shards(self) -> list[str]:
        """The shards for which ``to_load`` or ``to_find`` may have work."""
        with self._lock:
            return [key for wanted in (self._to_load, self._to_find) for key, names in wanted.items() if names]

    def to_load(self, stream_key: str) -> dict[str, list[str]]:
        """By lane, the ids of the entries that it needs from this shard. Pass them to ``load``."""
        found: dict[str, list[str]] = {}
        with self._lock:
            names = self._to_load.get(stream_key, {})
            room = self._capacity - self._loaded
            for name in list(itertools.islice(names, max(0, room))):
                missing = self._missing(self._lanes[name]) if name in self._lanes else []
                ids = [one.id for one in missing if one.key == stream_key][:room]
                if ids:
                    found[name] = ids
                    room -= len(ids)
                    if room <= 0:
                        break
                else:
                    del names[name]
        return found

    def load(self, stream_key: str, names: Iterable[str], fetched: Iterable[Received]) -> None:
        """Give these lanes the entries that ``to_load`` asked for."""
        by_key = {_key(one): one for one in fetched}
        with self._lock:
            for name in names:
                self._to_load[stream_key].pop(name, None)
                lane = self._lanes.get(name)
                if lane is None or lane.delayed:
                    continue
                for slot in itertools.islice(lane.slots, self._depth):
                    if slot.loaded:
                        continue
                    one = by_key.get(_key(slot.received))
                    if one is not None:
                        deliveries = max(one.deliveries, slot.received.deliveries)
                        slot.received = dataclasses.replace(one, deliveries=deliveries)
                        slot.loaded = True
                        self._loaded += 1
                self._after_change(lane)

    def to_find(self, stream_key: str) -> tuple[str, str] | None:
        """The first and last id of pending entries among which a lane needs its next ones. Pass them to ``found``."""
        with self._lock:
            names = self._to_find.get(stream_key, {})
            while names:
                name = next(iter(names))
                lane = self._lanes.get(name)
                del names[name]
                if lane is not None and stream_key in lane.skipped and self._runs_low(lane):
                    names[name] = None
                    return lane.skipped[stream_key]
            return None

    def found(self, stream_key: str, first: str, last: str, pending: Iterable[tuple[str, Received]]) -> None:
        """Take all pending entries from ``first`` to ``last``, in order and with their lanes.

        Each lane whose skipped entries begin there takes its own, so that one search serves many lanes.
        """
        low = entry_order(first)
        high = entry_order(last)
        with self._lock:
            served: dict[str, list[Received]] = {name: [] for name in self._to_find.get(stream_key, ())}
            for name, one in pending:
                served.setdefault(name, []).append(one)
            for name, entries in served.items():
                lane = self._lanes.get(name)
                if lane is None or stream_key not in lane.skipped:
                    continue
                begin, end = lane.skipped[stream_key]
                if not low <= entry_order(begin) <= high:
                    continue
                rest = f"{high[0]}-{high[1] + 1}"
                for one in entries:
                    if entry_order(begin) <= entry_order(one.id) <= entry_order(end) and _key(one) not in self._held:
                        if not self._has_room(lane):
                            rest = one.id
                            break
                        self._append(lane, one)
                if entry_order(rest) > entry_order(end):
                    del lane.skipped[stream_key]
                else:
                    lane.skipped[stream_key] = rest, end
                self._after_change(lane)

    def first_skipped(self, stream_key: str) -> str | None:
        """The id from which on the lanes have entries of this shard that they do not hold."""
        with self._lock:
            firsts = [lane.skipped[stream_key][0] for lane in self._lanes.values() if stream_key in lane.skipped]
        return min(firsts, key=entry_order, default=None)

    def end_long_waits(self) -> None:
        """Let entries go on that have waited ``patience`` seconds for earlier ones."""
        with self._lock:
            for lane in [lane for lane in self._lanes.values() if lane.waiting and not lane.taken]:
                if any(map(self._has_waited, lane.waiting)):
                    lane.stop_waiting()
                    self._after_change(lane)

    def next_in(self) -> float | None:
        """Seconds until a lane can be taken, None if no lane has a time for it."""
        with self._lock:
            if self._closed:
                return None
            if self._queue:
                return 0.0
            if not self._delayed or len(self._retrying) >= _RETRIES_AT_ONCE:
                return None
            return max(0.0, self._delayed[0][0] - time.monotonic())

    def _next_batch(self, lane: _Lane, wanted: int | None) -> Batch:
        def fits(slot: _Slot) -> bool:
            return slot.loaded and slot.received.deliveries < self._suspect

        alone = lane.alone > 0 or not fits(lane.slots[0])
        most = min(self._batch, lane.limit or self._batch)
        slots = [lane.slots[0]] if alone else list(itertools.takewhile(fits, itertools.islice(lane.slots, most)))
        waited = frozenset(slot.received.id for slot in slots if self._has_waited(slot))
        # Entries that have waited in vain are sorted within their batch, so they must stay together.
        if not waited:
            slots = slots[:wanted]
        return Batch(
            lane=lane.name,
            entries=tuple(slot.received for slot in slots),
            alone=alone,
            waited=waited,
            limit=lane.limit,
            backlog=len(lane.slots),
            is_suspect=not fits(slots[0]) and not slots[0].has_returned,
        )

    def _sort_taken(self, lane: _Lane, result: BatchResult, now: float) -> int:
        """Forget the handled entries, and keep the others in order. Returns how many ids the lane needs in any case."""
        handled = _identities(result.handled)
        waiting = _identities(result.waiting)
        refunded = {_key(one) for one in result.refunded}
        failed = _key(result.batch.entries[0]) if result.trouble is Trouble.FAILED else None
        postponed = _key(result.batch.entries[0]) if result.trouble is Trouble.ASKED_TO_WAIT else None
        remaining: list[_Slot] = []
        keep = 1
        # Look at the lane's own entries: some of the batch may have been dropped meanwhile.
        for _ in range(min(lane.taken, len(lane.slots))):
            slot = lane.slots.popleft()
            one = slot.received
            if (_key(one), one.life) in handled:
                self._forget(slot)
            elif (_key(one), one.life) in waiting:
                lane.waiting.append(slot)
                slot.waiting_since = slot.waiting_since or now
            else:
                remaining.append(slot)
                slot.has_returned |= _key(one) in (failed, postponed)
                if _key(one) == failed:
                    slot.received = dataclasses.replace(one, deliveries=one.deliveries + 1)
                    keep = len(remaining)
                elif _key(one) in refunded:
                    slot.received = dataclasses.replace(one, is_counted=False)
        lane.slots.extendleft(reversed(remaining))
        lane.taken = 0
        return keep

    def _remove_taken(self, lane: _Lane, handled: Collection[tuple[_Key, str]]) -> None:
        for slot in list(itertools.islice(lane.slots, lane.taken)):
            if (_key(slot.received), slot.received.life) in handled:
                lane.slots.remove(slot)
                self._forget(slot)
                lane.taken -= 1

    def _park(self, lane: _Lane, retry: Retry) -> None:
        """Let a lane wait for a place among the retries."""
        lane.delayed = True
        self._places.park(lane, retry)
        self._make_room(lane, self._depth)

    def _unpark(self) -> None:
        """Give the free places to lanes that wait for one. They have had their turn in the queue, so they go first."""
        while (unparked := self._places.unpark()) is not None:
            lane, retry = unparked
            lane.delayed = False
            # Its shard may have been dropped meanwhile.
            if self._lanes.get(lane.name) is lane:
                self._places.take(lane.name, retry)
                lane.queued = True
                self._queue.appendleft(lane)
                self._after_change(lane)

    def _has_waited(self, slot: _Slot) -> bool:
        return slot.waiting_since is not None and time.monotonic() - slot.waiting_since >= self._patience

    def _end_delays(self) -> None:
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now and len(self._retrying) < _RETRIES_AT_ONCE:
            _, _, lane = heapq.heappop(self._delayed)
            lane.delayed = False
            # Its shard may have been dropped meanwhile.
            if self._lanes.get(lane.name) is lane:
                self._retrying.add(lane.name)
                self._after_change(lane)

    def _after_change(self, lane: _Lane, *, goes_first: bool = False) -> None:
        """After any change of a lane: queue it, ask for the entries that it needs, or remove it."""
        if not lane.slots and lane.name in self._retrying:
            self._retrying.remove(lane.name)
            self.ready.set()
        if not lane.slots and not lane.taken and self._places.free(lane.name):
            self.ready.set()
        if not (lane.slots or lane.waiting or lane.skipped or lane.taken):
            del self._lanes[lane.name]
            return
        if lane.delayed:
            return
        if lane.slots and lane.slots[0].loaded and not lane.taken and not lane.queued:
            lane.queued = True
            if goes_first:
                self._queue.appendleft(lane)
            else:
                self._queue.append(lane)
            self.ready.set()
        missing = self._missing(lane)
        if missing:
            self._to_load.setdefault(missing[0].key, {})[lane.name] = None
        if lane.skipped and self._runs_low(lane):
            self._to_find.setdefault(next(iter(lane.skipped)), {})[lane.name] = None

    def _missing(self, lane: _Lane) -> list[Received]:
        """The entries to load, if few are left in memory. A lane that may fail again gets only one.

        With a depth of 100, nothing is loaded while the first 50 are in memory. Then the first 100 are filled up.
        """
        if lane.delayed:
            return []
        depth = 1 if lane.name in self._retrying else self._depth
        if all(slot.loaded for slot in itertools.islice(lane.slots, (depth + 1) // 2)):
            return []
        return [slot.received for slot in itertools.islice(lane.slots, depth) if not slot.loaded]

    def _runs_low(self, lane: _Lane) -> bool:
        if lane.delayed or lane.name in self._retrying:
            return False
        return len(lane.slots) <= self._depth // 2 and self._has_room(lane)

    def _has_room(self, lane: _Lane) -> bool:
        """Whether the lane may keep one more id."""
        size = len(lane.slots) + len(lane.waiting)
        own_room = 1 if lane.delayed else self._depth
        if size < own_room:
            return True
        # With 20,000 ids at most, a lane may grow to 2,500, while all lanes together have fewer than 10,000.
        return len(self._held) < self._max_ids // 2 and size < self._max_ids // 8

    def _append(self, lane: _Lane, received: Received) -> None:
        slot = _Slot(received, loaded=True)
        is_next = len(lane.slots) < self._depth and (not lane.slots or lane.slots[-1].loaded)
        self._loaded += 1
        capacity = self._capacity // 2 if lane.delayed else self._capacity
        if not is_next or self._loaded > capacity:
            self._unload(slot)
        self._held.add(_key(received))
        lane.slots.append(slot)

    def _make_room(self, lane: _Lane, keep: int) -> None:
        """Take from a lane what it cannot use now, if room is short. It keeps the ids of ``keep`` entries."""
        if self._loaded > self._capacity // 2:
            for slot in lane.waiting:
                self._unload(slot)
            if lane.delayed:
                for slot in lane.slots:
                    self._unload(slot)
        if lane.delayed and len(self._held) > self._max_ids // 2:
            while len(lane.slots) > keep:
                slot = lane.slots.pop()
                self._forget(slot)
                lane.skip(slot.received)

    def _unload(self, slot: _Slot) -> None:
        if slot.loaded:
            slot.received = dataclasses.replace(slot.received, entry=None)
            slot.loaded = False
            self._loaded -= 1

    def _forget(self, slot: _Slot) -> None:
        if slot.loaded:
            self._loaded -= 1
        self._held.discard(_key(slot.received))


def _retry_of(lane: _Lane, batch: Batch) -> Retry | None:
    if lane.failed_slowly:
        return Retry.SLOW
    if batch.alone or batch.limit:
        return Retry.QUICK
    return None


def _key(received: Received) -> _Key:
    return (received.key, received.id)


def _identities(entries: Iterable[Received]) -> set[tuple[_Key, str]]:
    """After a loss in Redis, another entry may have got the id of one of these. Its life differs."""
    return {(_key(one), one.life) for one in entries}
