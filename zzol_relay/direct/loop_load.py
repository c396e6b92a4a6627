"""Whether the event loop is so busy that inputs should be batched."""

from __future__ import annotations

import math
import time

_WINDOW_SECONDS = 0.1
"""The sampling window. In a shorter one, a few inputs that happen to come together would look like load."""
_BUSY_CPU_SHARE = 0.75
"""The CPU utilization from which the loop counts as busy."""


class LoopLoad:
    """Compares the CPU time of the calling thread with the time that passes. It needs no timer.

    A loop that has worked for 80 of the last 100 ms is busy. If batching brings that down to 65 ms, it tries the next
    100 ms without. That does no harm, and nothing else shows whether the load has passed.
    """

    work_clock = staticmethod(time.thread_time)

    def __init__(self) -> None:
        self._is_busy = False
        self._window_began = -math.inf
        self._worked_before = 0.0

    def is_busy(self, now: float) -> bool:
        """Whether the loop was busy in the last window. ``now`` is the ``time.monotonic()``."""
        length = now - self._window_began
        if length >= _WINDOW_SECONDS:
            worked = self.work_clock()
            share = (worked - self._worked_before) / length
            self._is_busy = share >= _BUSY_CPU_SHARE
            self._window_began = now
            self._worked_before = worked
        return self._is_busy
