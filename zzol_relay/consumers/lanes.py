"""Lanes: queues that keep the entries of a channel in order and let other channels pass.

All entries of a channel are in one lane. A lane is handled by one transaction at a time; different lanes are handled
side by side. A slow lane does not fill the memory: beyond a few entries it keeps only their ids, and the entries are
fetched from Redis again later.

``take`` and ``holds`` may be called on any thread, the other methods on the event loop only.
"""

from __future__ import annotations

import asyncio
import dataclasses
import heapq
import itertools
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Collection, Iterable

from zzol_relay.core.events import MAX_CHANNEL
from zzol_relay.streams.consumer_group import Received

__all__ = ["Batch", "BatchResult", "Lanes", "channel_of", "lane_of"]

_SLOW = 0.01
"""A lane that took longer than this for an entry, in seconds, does not share a transaction with other lanes."""
_UNORDERED_LANES = 64


def lane_of(stream: str, received: Received) -> str:
    """The name of an entry's lane: its channel, or one of 64 lanes such as ``room/17`` for entries without a key.

    Never raises, whatever the entry contains.
    """
    entry = received.entry
    if entry is None:
        return f"{stream}/gone-{received.id}"
    if entry.channel.startswith(f"{stream}:") and len(entry.channel) <= MAX_CHANNEL:
        return entry.channel
    return f"{stream}/{zlib.crc32((entry.event_id or received.id).encode()) % _UNORDERED_LANES}"


def channel_of(lane: str) -> str:
    # The name of a stream contains neither ":" nor "/".
    stream, _, _ = lane.partition("/")
    return lane if ":" in stream else stream


@dataclasses.dataclass(frozen=True, slots=True)
class Batch:
    """The next entries of one lane, in order.

    ``alone``: no other lane may share their transaction. ``waited``: ids of entries that have waited long enough for
    earlier ones.
    """

    lane: str
    entries: tuple[Received, ...]
    alone: bool
    waited: frozenset[str] = frozenset()


@dataclasses.dataclass(slots=True)
class BatchResult:
    """What happened to a batch. Entries that are neither ``handled`` nor ``waiting`` are tried again in ``retry_in``
    seconds."""

    batch: Batch
    handled: list[Received] = dataclasses.field(default_factory=list)
    """Finished and committed: acknowledge them."""
    waiting: list[Received] = dataclasses.field(default_factory=list)
    """They wait for earlier events of their channel."""
    retry_in: float = 0.0
    alone: bool = False
    """Try each of the other entries in its own transaction."""
    seconds: float = 0.0
    """How long each entry took."""
    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    """Entries by outcome, named as the fields of ``ConsumerHandled``."""
    failed: bool = False
    """The handler failed on the only entry. This counts as a delivery."""
    dead: bool = False
    """The only entry became a dead letter."""
    error: str = ""

    def finish(self, received: Received, outcome: str) -> None:
        self.handled.append(received)
        self.counts[outcome] += 1


@dataclasses.dataclass(slots=True)
class _Lane:
    name: str
    entries: deque[Received] = dataclasses.field(default_factory=deque)
    unloaded: deque[Received] = dataclasses.field(default_factory=deque)
    """Entries behind ``entries`` of which only the id is kept."""
    waiting: list[Received] = dataclasses.field(default_factory=list)
    waiting_since: dict[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    busy: bool = False
    """A transaction is handling it."""
    queued: bool = False
    alone: int = 0
    """How many of the next entries need their own transaction."""
    seconds: float = 0.0

    @property
    def empty(self) -> bool:
        return not (self.entries or self.unloaded or self.waiting or self.busy)

    def stop_waiting(self) -> None:
        """Put the waiting entries back in front of the others."""
        self.entries.extendleft(reversed(self.waiting))
        self.waiting = []


class Lanes:
    """The lanes of one consumer in this process.

    They hold up to ``capacity`` entries, and for each lane ``depth`` entries and as many waiting ones. ``batch`` is how
    many entries of a lane are taken at once. An entry waits ``patience`` seconds for earlier ones. An entry that was
    delivered ``suspect`` times may have crashed its process, so it is taken alone.
    """

    def __init__(self, *, capacity: int, depth: int, batch: int, patience: float = 10.0, suspect: int = 3) -> None:
        self.ready = asyncio.Event()
        """Set when a lane can be taken, or ``next_in`` has changed."""
        self._capacity = capacity
        self._depth = depth
        self._batch = batch
        self._patience = patience
        self._suspect = suspect
        self._lock = threading.Lock()
        self._lanes: dict[str, _Lane] = {}
        self._queue: deque[_Lane] = deque()
        self._delayed: list[tuple[float, int, _Lane]] = []
        self._order = itertools.count()
        self._held: set[tuple[str, str]] = set()
        self._loaded = 0
        self._closed = False

    @property
    def free(self) -> int:
        """How many more entries can be added."""
        with self._lock:
            # Ids without their entry are small, but they are limited too.
            return max(0, min(self._capacity - self._loaded, 20 * self._capacity - len(self._held)))

    def holds(self, received: Received) -> bool:
        return _key(received) in self._held

    def close(self) -> None:
        """Let ``take`` return nothing from now on."""
        self._closed = True

    def add(self, name: str, received: Received) -> bool:
        """Add an entry at the end of its lane. False if it was added before."""
        with self._lock:
            if _key(received) in self._held:
                return False
            self._held.add(_key(received))
            lane = self._lanes.setdefault(name, _Lane(name))
            if lane.unloaded or len(lane.entries) >= self._depth:
                lane.unloaded.append(dataclasses.replace(received, entry=None))
                return True
            lane.entries.append(received)
            self._loaded += 1
            self._enqueue(lane)
        self.ready.set()
        return True

    def drop_shard(self, stream_key: str) -> None:
        """Forget the entries of a shard that another process reads now."""
        with self._lock:
            self._held = {key for key in self._held if key[0] != stream_key}
            for lane in tuple(self._lanes.values()):
                before = len(lane.entries) + len(lane.waiting)
                lane.entries = deque(one for one in lane.entries if one.key != stream_key)
                lane.waiting = [one for one in lane.waiting if one.key != stream_key]
                lane.unloaded = deque(one for one in lane.unloaded if one.key != stream_key)
                lane.waiting_since = {key: since for key, since in lane.waiting_since.items() if key[0] != stream_key}
                self._loaded -= before - len(lane.entries) - len(lane.waiting)
                if lane.empty:
                    del self._lanes[lane.name]

    def take(self, *, joining: bool = False) -> Batch | None:
        """Take the next entries of the lane that has been ready for longest. Return them with ``give_back``.

        ``joining``: they join a transaction that has begun. Lanes that are slow or may fail are left out then.
        """
        with self._lock:
            if self._closed:
                return None
            self._queue_delayed()
            for _ in range(len(self._queue)):
                lane = self._queue.popleft()
                if not lane.entries:
                    lane.queued = False
                    continue
                batch = self._next_batch(lane)
                redelivered = any(one.deliveries > 1 for one in batch.entries)
                if joining and (batch.alone or lane.seconds > _SLOW or lane.waiting or redelivered):
                    self._queue.append(lane)
                    continue
                lane.queued = False
                lane.busy = True
                return batch
            return None

    def give_back(self, result: BatchResult) -> None:
        """Return a lane after its batch was handled, or failed."""
        batch = result.batch
        handled = {_key(one) for one in result.handled}
        waiting = {_key(one) for one in result.waiting}
        now = time.monotonic()
        with self._lock:
            lane = self._lanes[batch.lane]
            lane.busy = False
            self._held -= handled
            for key in handled:
                lane.waiting_since.pop(key, None)
            # Look at the lane's own entries: some of the batch may have been dropped meanwhile.
            remaining: deque[Received] = deque()
            for one in lane.entries:
                if _key(one) in handled:
                    self._loaded -= 1
                elif _key(one) in waiting:
                    lane.waiting.append(one)
                    lane.waiting_since.setdefault(_key(one), now)
                elif result.failed and _key(one) == _key(batch.entries[0]):
                    remaining.append(dataclasses.replace(one, deliveries=one.deliveries + 1))
                else:
                    remaining.append(one)
            lane.entries = remaining
            if handled and lane.waiting:
                # They may have waited for one of the handled entries.
                lane.stop_waiting()
            taken = len(batch.entries)
            lane.alone = max(lane.alone, taken) if result.alone else max(0, lane.alone - taken)
            lane.seconds = result.seconds
            if result.retry_in > 0:
                heapq.heappush(self._delayed, (now + result.retry_in, next(self._order), lane))
                lane.queued = True
            else:
                self._enqueue(lane)
            if lane.empty:
                del self._lanes[lane.name]
        self.ready.set()

    def retry_now(self, names: Collection[str]) -> None:
        """End the delay of these lanes."""
        with self._lock:
            self._delayed = [(0.0 if lane.name in names else at, order, lane) for at, order, lane in self._delayed]
            heapq.heapify(self._delayed)
        self.ready.set()

    def to_load(self) -> list[tuple[str, tuple[Received, ...]]]:
        """Lanes that need their next entries from Redis, and the ids of these entries."""
        with self._lock:
            return [
                (lane.name, tuple(itertools.islice(lane.unloaded, self._depth - len(lane.entries))))
                for lane in self._lanes.values()
                # Waiting entries are limited too, so that one lane cannot fill the memory.
                if lane.unloaded and len(lane.entries) <= self._depth // 2 and len(lane.waiting) < self._depth
            ]

    def load(self, name: str, fetched: Iterable[Received]) -> None:
        """Add entries to a lane that ``to_load`` asked for."""
        by_key = {_key(one): one for one in fetched}
        with self._lock:
            lane = self._lanes.get(name)
            if lane is None:
                return
            while lane.unloaded and (one := by_key.get(_key(lane.unloaded[0]))) is not None:
                known = lane.unloaded.popleft()
                lane.entries.append(dataclasses.replace(one, deliveries=max(one.deliveries, known.deliveries)))
                self._loaded += 1
            self._enqueue(lane)
        self.ready.set()

    def end_long_waits(self) -> None:
        """Let entries go on that have waited ``patience`` seconds for earlier ones."""
        limit = time.monotonic() - self._patience
        with self._lock:
            for lane in self._lanes.values():
                if lane.waiting and not lane.busy and min(lane.waiting_since.values()) <= limit:
                    lane.stop_waiting()
                    self._enqueue(lane)
                    self.ready.set()

    def next_in(self) -> float | None:
        """Seconds until a lane can be taken, None if no lane has a time for it."""
        with self._lock:
            if self._closed:
                return None
            if self._queue:
                return 0.0
            return max(0.0, self._delayed[0][0] - time.monotonic()) if self._delayed else None

    def _next_batch(self, lane: _Lane) -> Batch:
        alone = lane.alone > 0 or lane.entries[0].deliveries >= self._suspect
        entries = tuple(itertools.islice(lane.entries, 1 if alone else self._batch))
        if not alone:
            entries = tuple(itertools.takewhile(lambda one: one.deliveries < self._suspect, entries))
        if not lane.waiting_since:
            return Batch(lane.name, entries, alone)
        limit = time.monotonic() - self._patience
        waited = frozenset(one.id for one in entries if lane.waiting_since.get(_key(one), limit + 1) <= limit)
        return Batch(lane.name, entries, alone, waited)

    def _queue_delayed(self) -> None:
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now:
            _, _, lane = heapq.heappop(self._delayed)
            lane.queued = False
            self._enqueue(lane)

    def _enqueue(self, lane: _Lane) -> None:
        if lane.entries and not lane.busy and not lane.queued:
            lane.queued = True
            self._queue.append(lane)


def _key(received: Received) -> tuple[str, str]:
    return (received.key, received.id)
