"""Sizes batches: the ready entries of several lanes (channels' queues) that one transaction handles together.

The batching policy:

1. A transaction handles one batch: the events that already wait, from up to 16 channels.
2. The channels of a batch wait for each other, so a batch has only one under light load, and while handlers are slow
   or need their own commit.
3. A consumer waits for more events only if it has ``linger``, or ignores them all: see ``deferred_lanes``.
4. No further lane of a batch begins after 50 ms, after a failure, or after a handler that needs its own commit
   (``Execution._may_share``). The remaining lanes go back to the front of the queue.

A batch costs three statements, however many channels it has.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.consumers.scheduling.lane_batches import LaneBatch
from zzol_relay.consumers.scheduling.lanes import SLOW_HANDLER_SECONDS, Lanes

BATCH_BUDGET_SECONDS = 0.05
"""Seconds after which no further lane of a transaction begins. With more, handlers would keep their rows locked for
longer. With less, four busy threads that share one interpreter would have few lanes in each transaction."""
_MAX_CHANNELS_PER_BATCH = 16
_READ_WAIT_SECONDS = 0.005
"""Seconds for which a batch waits for the other shards that are being read."""
_LIGHT_LOAD_LANES_PER_SECOND = 20.0
"""Up to this rate, each batch has only one lane."""
_BURST_LANES = 40
"""A consumer is under load once it has run this many lanes above the light rate, or this many are waiting."""


class TakenBatch:
    """The lanes of one transaction. Those that have ``begun`` get a result, and those still ``ahead`` are put back."""

    def __init__(self, lanes: Lanes, lane_batches: Sequence[LaneBatch]) -> None:
        self._lanes = lanes
        self.begun: list[LaneBatch] = []
        self.lane_batches = lane_batches
        self.ahead = deque(lane_batches)
        self.begin_next()

    def begin_next(self) -> None:
        batch = self.ahead.popleft()
        self._lanes.begin(batch)
        self.begun.append(batch)

    def put_back(self) -> None:
        self._lanes.put_back(self.ahead)
        self.ahead.clear()


class _Load:
    """A leaky bucket that shows whether traffic justifies batching. That ends at most two seconds after the traffic."""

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
    """How much the next batch of a consumer takes: up to ``lanes`` lanes, and up to ``width`` entries of each.

    Oversized batches waste work, because each entry is decoded and looked up even if it is put back. Any thread may use
    this; the last write wins.
    """

    def __init__(self, batch: int, *, shares: bool) -> None:
        self._lanes = 1
        self._load = _Load()
        self.width = batch if shares else 1
        self._batch = batch

    @property
    def lanes(self) -> int:
        return self._lanes if self._load.is_heavy else 1

    def observe_backlog(self, lanes: int) -> None:
        """Waiting lanes count as load. With a distant database, throughput alone would never reach the threshold."""
        if lanes >= _BURST_LANES:
            self._load.add(lanes)

    def after_batch(self, lanes: int, seconds: float, per_handler: float, *, is_cut_short: bool) -> None:
        """Adapt the size after ``lanes`` ran in ``seconds``. ``is_cut_short``: a handler failed, or needs a commit.

        If 4 lanes took 10 ms, the next batch may have 8. If they took 100 ms, it has 2. If the third has cut the batch
        short, it has 3.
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
        """Adapt ``width``: 1 if each handler needs its own commit, and 9 if the fifth handler needed one."""
        wanted = 2 * last_handled - 1 if needs_commit else 2 * self.width
        self.width = min(wanted, self._batch)


class Linger:
    """Reads all shards of a consumer together, every ``seconds``, while a batch may have several channels.

    An entry after an idle period is read at once. With 0 seconds, nothing waits. Not thread-safe.
    """

    def __init__(self, seconds: float, size: BatchSize) -> None:
        self._seconds = seconds
        self._size = size
        self._next_read = 0.0
        self._reading = 0
        self._all_read = asyncio.Event()

    def read(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Wraps the read of a shard that has just received an entry."""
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
