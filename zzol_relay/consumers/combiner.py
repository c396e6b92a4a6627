"""Let concurrent callers share one round trip, as a database's group commit does."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")
R = TypeVar("R")

_MAX_GROUP = 100


class Combiner(Generic[T, R]):
    """Runs ``work``, which returns one result for each item, up to ``slots`` times at once.

    An item that finds a free slot runs at once, and alone. Those that have to wait share the next call. If that fails,
    each of them runs again by itself, so that a caller gets only its own error. ``work`` must be safe to repeat.
    """

    def __init__(self, work: Callable[[Sequence[T]], Awaitable[Sequence[R]]], slots: int = 1) -> None:
        self._work = work
        self._slots = asyncio.Semaphore(slots)
        self._waiting: dict[asyncio.Future[Sequence[R]], T] = {}
        """Each future gets its item's one result, or none if the shared call has failed."""

    async def run(self, item: T) -> R:
        outcome: asyncio.Future[Sequence[R]] = asyncio.get_running_loop().create_future()
        self._waiting[outcome] = item
        try:
            async with self._slots:
                if outcome in self._waiting:
                    del self._waiting[outcome]
                    if not self._waiting:
                        return (await self._work([item]))[0]
                    others = list(itertools.islice(self._waiting, _MAX_GROUP - 1))
                    await self._share({outcome: item} | {other: self._waiting.pop(other) for other in others})
        finally:
            self._waiting.pop(outcome, None)
        return (await outcome or await self._work([item]))[0]

    async def _share(self, group: dict[asyncio.Future[Sequence[R]], T]) -> None:
        results: Sequence[R] = ()
        try:
            with contextlib.suppress(Exception):
                results = await self._work(list(group.values()))
        finally:
            for index, outcome in enumerate(group):
                if not outcome.done():
                    outcome.set_result(results[index : index + 1])
