"""Lets a replay and the live requests of its lane take turns within one process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager


class BusyLanes:
    """One instance per webhook. Not thread-safe. No live request may begin in the ``reserved`` lane."""

    def __init__(self) -> None:
        self.reserved: str | None = None
        self._live: set[str] = set()
        self._request_ended = asyncio.Event()

    @contextmanager
    def live(self, lanes: Collection[str]) -> Iterator[None]:
        self._live.update(lanes)
        try:
            yield
        finally:
            self._live.difference_update(lanes)
            self._request_ended.set()

    @asynccontextmanager
    async def reserve(self, lane: str) -> AsyncIterator[None]:
        """Wait for the lane's live request, which has a timeout."""
        self.reserved = lane
        try:
            while lane in self._live:
                self._request_ended.clear()
                await self._request_ended.wait()
            yield
        finally:
            self.reserved = None
