"""Keep retries from occupying every worker, since a handler call that hung once may hang again.

With four workers, up to three may run retries, and up to two of those may be retrying slow failures. A lane
(per-channel queue) that finds no free slot is *parked* until one is available.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Collection
from enum import Enum, auto
from typing import Generic, TypeVar

L = TypeVar("L")


class RetryKind(Enum):
    """Whether the failure being retried was quick or slow."""

    QUICK = auto()
    SLOW = auto()


class RetrySlots(Generic[L]):
    """Concurrency slots for retries, keyed by lane name. The caller must hold the scheduler's lock."""

    def __init__(self, workers: int) -> None:
        self._max_slots = max(1, workers - 1)
        self._max_slow_slots = max(1, workers // 2)
        self._taken: set[str] = set()
        self._slow: set[str] = set()
        self._parked: dict[RetryKind, deque[tuple[int, L]]] = {retry: deque() for retry in RetryKind}
        self._order = itertools.count()

    def take(self, name: str, retry: RetryKind) -> bool:
        """Try to acquire a slot, and return whether the lane now has one. The slot is held until ``free`` is called."""
        if name not in self._taken and self._has_capacity(retry):
            self._taken.add(name)
            if retry is RetryKind.SLOW:
                self._slow.add(name)
        return name in self._taken

    @property
    def holders(self) -> Collection[str]:
        return self._taken

    def free(self, name: str) -> bool:
        """Release the lane's slot. Return False if it had none."""
        had_slot = name in self._taken
        self._taken.discard(name)
        self._slow.discard(name)
        return had_slot

    def park(self, lane: L, retry: RetryKind) -> None:
        self._parked[retry].append((next(self._order), lane))

    def kinds_to_unpark(self) -> list[RetryKind]:
        return [retry for retry, parked in self._parked.items() if parked and self._has_capacity(retry)]

    def unpark(self) -> tuple[L, RetryKind] | None:
        """Remove and return the longest-parked lane for which a slot is free."""
        kinds = self.kinds_to_unpark()
        if not kinds:
            return None
        retry = min(kinds, key=lambda kind: self._parked[kind][0][0])
        _, lane = self._parked[retry].popleft()
        return lane, retry

    def _has_capacity(self, retry: RetryKind) -> bool:
        if retry is RetryKind.SLOW and len(self._slow) >= self._max_slow_slots:
            return False
        return len(self._taken) < self._max_slots
