"""Divide the replays that a process has read among its concurrent transactions, with one transaction per lane."""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence

from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.scheduling.crash_isolation import ISOLATION_SECONDS
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay

_READ_AHEAD = 1000
"""No more pages are read while this many replays are buffered, unless a batch could start and has nothing to run."""
_MAX_BUFFERED = 100_000
"""How far to read past the replays of occupied lanes, in search of another lane."""
_MAX_LANES_PER_BATCH = 16
_MAX_SUSPECTS = 1000


@dataclasses.dataclass(slots=True)
class ReplayBatch:
    """The replays for one transaction, lane by lane, or none once the batch is released.

    If ``is_alone`` is True, no other replay runs at the same time, unless one of them hangs.
    """

    replays: Sequence[PendingReplay]
    is_alone: bool = False


class ReplayLanes:
    """Buffers replays by lane. A replay stays buffered until it is removed, or its lane must wait.

    A batch's thread may call ``remove`` and ``move_on``. The other methods are for the event loop.
    """

    def __init__(self, queue: ReplayQueue) -> None:
        self._queue = queue
        self._lock = threading.Lock()
        self._lanes: dict[str, deque[PendingReplay]] = {}
        queue.buffered_lanes = self._lanes
        self._size = 0
        self._free: list[tuple[int, str]] = []
        """A heap of the lanes that no batch occupies, by the ID of their first replay."""
        self._hangs_at: dict[str, float] = {}
        """For each occupied lane, the time from which its batch counts as hung, and no longer keeps others waiting."""
        self._lane_alone: str | None = None
        self._unshared: set[int] = set()
        self._suspects: deque[int] = deque(maxlen=_MAX_SUSPECTS)

    @property
    def is_empty(self) -> bool:
        return not self._lanes

    @property
    def has_free_lane(self) -> bool:
        return bool(self._free)

    def has_room(self, *, is_starved: bool) -> bool:
        return self._size < (_MAX_BUFFERED if is_starved else _READ_AHEAD)

    def add(self, page: Iterable[PendingReplay]) -> None:
        with self._lock:
            for pending in filter(self._queue.admits, page):
                lane = pending.lane
                if lane not in self._lanes:
                    self._lanes[lane] = deque()
                    heapq.heappush(self._free, (pending.id, lane))
                replays = self._lanes[lane]
                if replays and pending.id <= replays[-1].id:
                    # An earlier round has read this far. ``lock_oldest`` finds an older letter replayed since then.
                    self._queue.count_skipped()
                else:
                    replays.append(pending)
                    self._size += 1

    def take(self, size: int) -> ReplayBatch | None:
        """Return up to ``size`` replays from the free lanes with the oldest ones. Occupy those until ``release``."""
        with self._lock:
            if not self._free or (self._lane_alone is not None and not self._hangs(self._lane_alone)):
                return None
            first_id, first_lane = self._free[0]
            if first_id in self._suspects:
                if not all(map(self._hangs, self._hangs_at)):
                    return None
                self._lane_alone = first_lane
                return ReplayBatch([self._occupy()[0]], is_alone=True)
            if first_id in self._unshared:
                return ReplayBatch([self._occupy()[0]])
            replays: list[PendingReplay] = []
            for _ in range(_MAX_LANES_PER_BATCH):
                if len(replays) == size or not self._free or not self._may_share(self._free[0][0]):
                    break
                shareable = itertools.takewhile(lambda each: self._may_share(each.id), self._occupy())
                replays += itertools.islice(shareable, size - len(replays))
            return ReplayBatch(replays)

    def move_on(self, batch: ReplayBatch) -> Sequence[PendingReplay]:
        """Exchange the batch's finished replay for the next one, if any, and return the batch's new replays.

        As with live events, this saves a thread the trip to the event loop, and it never holds more than one lane.
        """
        with self._lock:
            if batch.replays:
                self._release(batch)
                if self._free and self._free[0][0] not in self._suspects:
                    batch.replays = [self._occupy()[0]]
            return batch.replays

    def release(self, batch: ReplayBatch) -> None:
        """Free the batch's lanes, and forget the replays that now have to wait. A later round finds those again."""
        with self._lock:
            self._release(batch)

    def remove(self, batch: ReplayBatch, pending: PendingReplay) -> bool:
        """Remove a replay from one of the batch's lanes, along with older ones, which another process has finished.

        Return whether the lane has more.
        """
        with self._lock:
            replays = self._lanes[pending.lane] if batch.replays else deque()
            while replays and replays[0].id <= pending.id:
                self._drop_first(replays)
            return bool(replays)

    def unshare(self, replays: Iterable[PendingReplay]) -> None:
        """Give each of these buffered replays its own transaction."""
        self._unshared.update(each.id for each in replays)

    def isolate(self, pending: PendingReplay) -> None:
        """From now on, run this replay only while no other is running."""
        with self._lock:
            self._suspects.append(pending.id)

    def _occupy(self) -> deque[PendingReplay]:
        _, lane = heapq.heappop(self._free)
        self._hangs_at[lane] = time.monotonic() + ISOLATION_SECONDS
        return self._lanes[lane]

    def _hangs(self, lane: str) -> bool:
        return time.monotonic() >= self._hangs_at[lane]

    def _release(self, batch: ReplayBatch) -> None:
        for lane in {each.lane for each in batch.replays}:
            del self._hangs_at[lane]
            if lane == self._lane_alone:
                self._lane_alone = None
            replays = self._lanes[lane]
            while replays and not self._queue.admits(replays[0]):
                self._drop_first(replays)
            if replays:
                heapq.heappush(self._free, (replays[0].id, lane))
            else:
                del self._lanes[lane]
        batch.replays = ()

    def _drop_first(self, replays: deque[PendingReplay]) -> None:
        self._unshared.discard(replays.popleft().id)
        self._size -= 1

    def _may_share(self, id_: int) -> bool:
        return id_ not in self._unshared and id_ not in self._suspects
