"""Choose batch sizes. A batch holds the entries that one transaction handles, from one or more lanes (channel queues).

The batching policy is:

1. A batch contains events that are already waiting, from up to 16 channels.
2. Channels in a batch have to wait for each other, so a batch is limited to one channel under light load, and while
   handlers are slow or need their own commit.
3. A consumer waits for more events only if ``linger`` is set, or if it ignores the waiting events (see
   ``deferred_lanes``).
4. A batch stops starting lanes after 50 ms, after a failure, or after a handler that needs its own commit
   (see ``planned_batch``). The remaining lanes go back to the front of the queue.

A batch costs three statements regardless of how many channels it has.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch, LaneResult
from zzol_relay.consumers.scheduling.lanes import SLOW_HANDLER_SECONDS, Lanes

BATCH_BUDGET_SECONDS = 0.05
"""A transaction starts no more lanes after this long.

A larger budget would keep the handlers' rows locked longer. With a smaller one, four busy threads competing for the GIL
would fit only a few lanes into each transaction.
"""
_MAX_CHANNELS_PER_BATCH = 16
_READ_WAIT_SECONDS = 0.005
"""How long a batch waits for reads that are in progress on other shards."""
_LIGHT_LOAD_LANES_PER_SECOND = 20.0
"""Up to this rate, each batch has only one lane."""
_BURST_LANES = 40
"""Load is heavy once a consumer has run this many lanes in excess of the light-load rate, or this many are waiting."""


class TakenBatch:
    """The lanes taken for one transaction. Those in ``begun`` get a result; those in ``unstarted`` are put back.

    ``hand_back`` receives the results that ``move_on`` passes on, and is called on the transaction's thread.
    """

    def __init__(
        self, lanes: Lanes, lane_batches: Sequence[LaneBatch], hand_back: Callable[[LaneResult], None] | None = None
    ) -> None:
        self._lanes = lanes
        self._hand_back = hand_back
        self._lock = threading.Lock()
        self.begun: list[LaneBatch] = []
        self.lane_batches = lane_batches
        self.unstarted = deque(lane_batches)
        self.begin_next()

    def move_on(self, result: LaneResult) -> bool:
        """Exchange the only lane, whose ``result`` is committed, for one that is ready. Return False if none is.

        This saves a thread the trip to the event loop between two transactions. It never holds more than one lane, so
        a handler that hangs delays no other channel.
        """
        with self._lock:
            if self._hand_back is None or len(self.lane_batches) > 1 or not self._lanes.ready_count:
                return False
            batch = self._lanes.take(joining=True, max_entries=1)
            if batch is None:
                return False
            self.begun = [batch]
            self.lane_batches = [batch]
            self._hand_back(result)
        return True

    def stop_moving_on(self) -> None:
        with self._lock:
            self._hand_back = None

    def begin_next(self) -> None:
        batch = self.unstarted.popleft()
        self._lanes.begin(batch)
        self.begun.append(batch)

    def put_back(self) -> None:
        self._lanes.put_back(self.unstarted)
        self.unstarted.clear()


class _Load:
    """A leaky bucket that indicates whether there is enough traffic to justify batching.

    ``is_heavy`` turns False at most two seconds after the traffic stops.
    """

    def __init__(self) -> None:
        self._excess = 0.0
        self._at = time.monotonic()

    @property
    def is_heavy(self) -> bool:
        return self._excess_now() >= _BURST_LANES

    def add(self, lanes: int) -> None:
        self._excess = min(self._excess_now() + lanes, 2 * _BURST_LANES)
        self._at = time.monotonic()

    def _excess_now(self) -> float:
        return max(0.0, self._excess - (time.monotonic() - self._at) * _LIGHT_LOAD_LANES_PER_SECOND)


class BatchSize:
    """The size of a consumer's next batch: up to ``lanes`` lanes, with up to ``entries_per_lane`` entries from each.

    Oversized batches waste work, because every entry is decoded and looked up even if it is then put back. This class
    may be used from any thread; the last write wins.
    """

    def __init__(self, batch: int, *, shares: bool) -> None:
        self._lanes = 1
        self._load = _Load()
        self.entries_per_lane = batch if shares else 1
        self._batch = batch

    @property
    def lanes(self) -> int:
        return self._lanes if self._load.is_heavy else 1

    def observe_backlog(self, lanes: int) -> None:
        """Count waiting lanes as load. With high database latency, throughput alone would never reach the threshold."""
        if lanes >= _BURST_LANES:
            self._load.add(lanes)

    def after_batch(self, lanes: int, seconds: float, per_handler: float, *, is_cut_short: bool) -> None:
        """Adjust the lane limit after a batch ran ``lanes`` lanes in ``seconds``.

        ``is_cut_short`` means that the batch ended early because a handler failed or needed its own commit.

        For example, if 4 lanes took 10 ms, the new limit is 8, and if they took 100 ms, it is 2. If the third lane cut
        the batch short, the limit is 3.
        """
        self._load.add(lanes)
        if per_handler > SLOW_HANDLER_SECONDS:
            self._lanes = 1
        elif is_cut_short:
            self._lanes = lanes
        else:
            fitting = int(lanes * BATCH_BUDGET_SECONDS / seconds) if seconds else _MAX_CHANNELS_PER_BATCH
            self._lanes = max(1, min(fitting, 2 * self.lanes, _MAX_CHANNELS_PER_BATCH))

    def after_transaction(self, last_handled: int, *, needs_commit: bool) -> None:
        """Adjust ``entries_per_lane``, given the number of entries handled in the transaction's last lane.

        The limit doubles unless a handler needed its own commit. It becomes 1 if the lane's first handler call needed
        one, for example, and 9 if the fifth did.
        """
        wanted = 2 * last_handled - 1 if needs_commit else 2 * self.entries_per_lane
        self.entries_per_lane = min(wanted, self._batch)


class Linger:
    """Aligns a consumer's shard reads so that they happen together, once every ``seconds``.

    This applies only while batches may span several channels, and is disabled if ``seconds`` is 0. The first entry
    after an idle period is read immediately. Not thread-safe.
    """

    def __init__(self, seconds: float, size: BatchSize) -> None:
        self._seconds = seconds
        self._size = size
        self._next_read = 0.0
        self._reading = 0
        self._all_read = asyncio.Event()

    def read(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager to wrap around the read of a shard that has just received an entry."""
        if not self._seconds or self._size.lanes == 1:
            return contextlib.nullcontext()
        return self._read_together()

    @contextlib.asynccontextmanager
    async def _read_together(self) -> AsyncIterator[None]:
        now = time.monotonic()
        at = max(now, self._next_read)
        if at > now:
            await asyncio.sleep(at - now)
        self._next_read = at + self._seconds
        self._reading += 1
        self._all_read.clear()
        try:
            yield
        finally:
            self._reading -= 1
            if not self._reading:
                self._all_read.set()

    async def wait_for_reads(self) -> None:
        if self._reading:
            await wait_for_event(self._all_read, _READ_WAIT_SECONDS)
