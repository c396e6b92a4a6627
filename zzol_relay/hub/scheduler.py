"""Schedule the hub's work on the event loop.

Work either runs at the end of the current loop iteration, or is spread over several iterations so that a large room
doesn't starve the others.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable

from zzol_relay.hub.stalls import StallGuard

Step = Callable[[], int]
"""A unit of work that returns its cost, roughly the number of bytes written. It must not raise."""

_ITERATION_BUDGET_BYTES = 1024 * 1024
"""The budget of one loop iteration: a few milliseconds of work."""
_MIN_STEP_COST_BYTES = 32 * 1024
"""The minimum cost of a step, for its system call and its overhead."""
DISCONNECT_COST_BYTES = _ITERATION_BUDGET_BYTES // 16
"""The cost of one disconnect, so that 16 clients leave per loop iteration."""
_SHORT_DELAY_SECONDS = 0.002


class HubScheduler:
    """Serves channels round-robin within a budget per loop iteration, keeping each channel's steps in order.

    The queues are bounded by the hub's limits, because every step belongs to a pending command, a member or a channel.
    """

    def __init__(self) -> None:
        self._queues: OrderedDict[str, deque[Step]] = OrderedDict()
        self.stall = StallGuard()
        self._spent = 0
        self._scheduled = False
        self._at_end: list[Step] = []
        self._delayed: list[Step] = []

    def at_end(self, step: Step) -> None:
        """Run ``step`` after the event loop has handled everything that arrived in this iteration."""
        if not self._at_end:
            asyncio.get_running_loop().call_soon(self.run_end_steps)
        self._at_end.append(step)

    def run_end_steps(self) -> None:
        """Run the steps queued by ``at_end`` now, without waiting for the end of the iteration."""
        steps = self._at_end
        self._at_end = []
        for step in steps:
            step()

    def call_delayed(self, step: Step) -> None:
        """Run ``step`` within a few milliseconds. All such steps share one timer."""
        if not self._delayed:
            asyncio.get_running_loop().call_later(_SHORT_DELAY_SECONDS, self._run_delayed)
        self._delayed.append(step)

    def _run_delayed(self) -> None:
        steps = self._delayed
        self._delayed = []
        for step in steps:
            step()

    def call(self, channel: str, step: Step) -> None:
        """Run ``step`` in a later event loop iteration."""
        self._queues.setdefault(channel, deque()).append(step)
        self._schedule()

    def call_or_run(self, channel: str, step: Step) -> None:
        """Like ``call``, but run ``step`` immediately if nothing is queued and there is budget left."""
        if self._has_budget():
            self._schedule()
            self._spend(step())
        else:
            self.call(channel, step)

    async def take(self, channel: str, size: int = 0) -> None:
        """Wait for a turn to do ``size`` bytes of work. Return at once if nothing is queued and budget remains."""
        if self._has_budget():
            self._spend(size)
            self._schedule()
            return
        ready = asyncio.Event()

        def begin() -> int:
            ready.set()
            return size

        self.call(channel, begin)
        await ready.wait()

    def _has_budget(self) -> bool:
        return not self._queues and self._spent < _ITERATION_BUDGET_BYTES

    def _spend(self, size: int) -> None:
        self._spent += max(size, _MIN_STEP_COST_BYTES)

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        self._spent = 0
        self._scheduled = False
        if self._queues:
            self._schedule()
        while self._queues and self._spent < _ITERATION_BUDGET_BYTES:
            channel, steps = self._queues.popitem(last=False)
            step = steps.popleft()
            if steps:
                self._queues[channel] = steps
            self._spend(step())
