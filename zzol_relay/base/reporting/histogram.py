"""A histogram of durations."""

from __future__ import annotations

import threading
from bisect import bisect_left

from zzol_relay.base.reporting.observers import AGE_BOUNDS


class Histogram:
    """A thread-safe histogram of durations in seconds, with the ``AGE_BOUNDS`` buckets plus an overflow bucket."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Empty the histogram and replace its lock, which a forked child may have inherited in the locked state."""
        self._lock = threading.Lock()
        self._counts = [0] * (len(AGE_BOUNDS) + 1)
        self.sum = 0.0

    def add(self, value: float) -> None:
        with self._lock:
            self._counts[bisect_left(AGE_BOUNDS, value)] += 1
            self.sum += value

    def snapshot(self) -> tuple[list[int], float]:
        """Return a consistent snapshot of the bucket counts and the sum."""
        with self._lock:
            return self._counts.copy(), self.sum

    def buckets(self) -> list[tuple[str, float]]:
        """Return cumulative bucket counts, as Prometheus expects."""
        total = 0
        found: list[tuple[str, float]] = []
        for bound, count in zip((*map(str, AGE_BOUNDS), "+Inf"), self._counts, strict=True):
            total += count
            found.append((bound, total))
        return found
