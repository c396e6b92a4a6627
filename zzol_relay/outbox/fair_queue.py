"""A queue in which streams share each batch equally, so that one stream's backlog doesn't delay the others."""

from __future__ import annotations

import queue
from collections import deque
from contextlib import suppress
from typing import Generic, TypeVar

T = TypeVar("T")


class FairQueue(Generic[T]):
    """Keeps each stream's items in order. Any thread may add items, and must limit ``size``. Only one may take them.

    It uses no Python-level lock, which an exception from a signal handler could leave locked.
    """

    def __init__(self) -> None:
        self._streams: dict[str, deque[T]] = {}
        self._wake_ups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def size(self, stream: str) -> int:
        return len(self._streams.get(stream, ()))

    def empty(self) -> bool:
        return not any(self._streams.copy().values())

    def add(self, stream: str, item: T) -> None:
        """Add an item. Call ``wake`` after the last one."""
        self._streams.setdefault(stream, deque()).append(item)

    def wake(self) -> None:
        self._wake_ups.put(None)

    def take(self, max_items: int, timeout: float) -> list[T]:
        """Return up to ``max_items``, but at least one of each stream. If there are none, wait for ``wake`` first."""
        with suppress(queue.Empty):
            self._wake_ups.get(block=self.empty(), timeout=max(0.0, timeout))
        while not self._wake_ups.empty():
            self._wake_ups.get()
        backlogs = [items for items in self._streams.copy().values() if items]
        share = max(1, max_items // max(1, len(backlogs)))
        return [items.popleft() for items in backlogs for _ in range(min(share, len(items)))]
