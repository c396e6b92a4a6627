"""Divide the replays that a process has read among its concurrent transactions, with one transaction per lane."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zzol_relay.consumers.failures.replay_queue import ReplayQueue
from zzol_relay.consumers.sql.dead_letter_queue import PendingReplay

_READ_AHEAD = 1000
"""No more pages are read while this many replays are buffered."""
_MAX_LANES_PER_BATCH = 16
_MAX_SUSPECTS = 1000


class ReplayBatch(NamedTuple):
    """The replays for one transaction, lane by lane. If ``is_alone`` is True, no other replay runs at the same time."""

    replays: Sequence[PendingReplay]
    is_alone: bool = False


class ReplayLanes:
    """Buffers replays by lane. A replay stays buffered until it is removed, or its lane must wait. Not thread-safe."""

    def __init__(self, queue: ReplayQueue) -> None:
        self._queue = queue
        self._lanes: dict[str, deque[PendingReplay]] = {}
        self._running: set[str] = set()
        self._is_running_alone = False
        self._unshared: set[int] = set()
        self._suspects: deque[int] = deque(maxlen=_MAX_SUSPECTS)

    @property
    def is_empty(self) -> bool:
        return not self._lanes and not self._running

    @property
    def has_room(self) -> bool:
        return sum(map(len, self._lanes.values())) < _READ_AHEAD

    def add(self, page: Iterable[PendingReplay]) -> None:
        for pending in page:
            if self._queue.admits(pending):
                self._lanes.setdefault(pending.lane, deque()).append(pending)

    def take(self, size: int) -> ReplayBatch | None:
        """Return up to ``size`` replays from the free lanes with the oldest ones. Occupy those until ``release``."""
        free = [(replays[0].id, lane) for lane, replays in self._lanes.items() if lane not in self._running]
        if self._is_running_alone or not free:
            return None
        lanes = [self._lanes[lane] for _, lane in heapq.nsmallest(min(size, _MAX_LANES_PER_BATCH), free)]
        first = lanes[0][0]
        if first.id in self._suspects:
            if self._running:
                return None
            batch = ReplayBatch([first], is_alone=True)
        elif first.id in self._unshared:
            batch = ReplayBatch([first])
        else:
            shareable = (itertools.takewhile(self._may_share, replays) for replays in lanes)
            batch = ReplayBatch(list(itertools.islice(itertools.chain(*shareable), size)))
        self._is_running_alone = batch.is_alone
        self._running.update(each.lane for each in batch.replays)
        return batch

    def release(self, batch: ReplayBatch) -> None:
        """Free the batch's lanes, and forget the replays that now have to wait. A later round finds those again."""
        self._is_running_alone = False
        for lane in {each.lane for each in batch.replays}:
            self._running.remove(lane)
            replays = self._lanes[lane]
            while replays and not self._queue.admits(replays[0]):
                self._unshared.discard(replays.popleft().id)
            if not replays:
                del self._lanes[lane]

    def remove(self, pending: PendingReplay) -> None:
        """Remove a replay from its occupied lane, along with any older ones, which another process has finished."""
        replays = self._lanes[pending.lane]
        while replays and replays[0].id <= pending.id:
            self._unshared.discard(replays.popleft().id)

    def unshare(self, replays: Iterable[PendingReplay]) -> None:
        """Give each of these buffered replays its own transaction."""
        self._unshared.update(each.id for each in replays)

    def isolate(self, pending: PendingReplay) -> None:
        """From now on, run this replay only while no other is running."""
        self._suspects.append(pending.id)

    def _may_share(self, pending: PendingReplay) -> bool:
        return pending.id not in self._unshared and pending.id not in self._suspects
