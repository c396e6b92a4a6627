"""How much of the application's pool consumers and snapshots may use."""

from __future__ import annotations

import asyncio
import dataclasses
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Generic, TypeVar

from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.pool import Pool, QueuePool

from zzol_relay.base.database.sqlalchemy_private import max_overflow

S = TypeVar("S")

_has_slot: ContextVar[bool] = ContextVar("zzol_relay_has_place", default=False)


@dataclasses.dataclass(frozen=True, slots=True)
class _Slots(Generic[S]):
    """The semaphores.

    A consumer needs ``of_consumers`` and then ``of_all``. A snapshot needs ``of_all``, or else ``overflow``.
    """

    of_consumers: S
    of_all: S
    overflow: S
    consumers: list[None] = dataclasses.field(default_factory=list)
    """One item for each holder of ``of_consumers``. A list, because ``append`` and ``pop`` are thread-safe."""
    given_up: threading.Lock = dataclasses.field(default_factory=threading.Lock)
    """Locked permanently once ``of_consumers`` has lost the slot that is reserved for snapshots."""

    def count(self, acquired: S, taken: ExitStack) -> None:
        if acquired is self.of_consumers:
            self.consumers.append(None)
            taken.callback(self.consumers.pop)


class PoolShare:
    """Leaves the application a fifth of ``pool``, and at least one connection: we use 12 of 15, and 1 of 2.

    After ``expect_snapshots``, one of at least two slots is only for snapshots, so that slow handlers keep no client
    from joining. Then consumers use 11 of the 12, and snapshots use any that are free. If consumers already hold all 12
    at that call, snapshots use a 13th connection until the first handler ends.

    Acquire a slot before you connect. The wait ends as that for the pool does: after ``pool_timeout``, with
    SQLAlchemy's ``TimeoutError``. Without a pool, or with one that has no limit, nobody waits.

    Slots are reentrant. Otherwise handlers that take a snapshot would deadlock.
    """

    def __init__(self, pool: Pool | None = None) -> None:
        self.max_slots = sys.maxsize
        self._timeout: float | None = None
        if isinstance(pool, QueuePool) and max_overflow(pool) >= 0:
            capacity = pool.size() + max_overflow(pool)
            self.max_slots = max(1, capacity - max(1, capacity // 5))
            self._timeout = pool.timeout()
        self._reserves_one = False
        # An engine serves either threads or tasks, so only one of these is in use.
        self._for_threads = self._new_slots(threading.Semaphore)
        self._for_tasks = self._new_slots(asyncio.Semaphore)
        self._loop: asyncio.AbstractEventLoop | None = None

    def expect_snapshots(self) -> None:
        """Reserve a slot for snapshots from now on. If consumers hold all slots, it is the next that they release."""
        self._reserves_one = self.max_slots > 1

    @contextmanager
    def slot(self, *, for_snapshot: bool = False) -> Iterator[None]:
        """Hold a slot for a connection of an ``Engine``."""
        if _has_slot.get():
            yield
            return
        started = time.monotonic()

        def acquire(semaphore: threading.Semaphore) -> None:
            left = None if self._timeout is None else self._timeout - (time.monotonic() - started)
            if not semaphore.acquire(timeout=left):
                raise self._all_in_use(for_snapshot)

        with ExitStack() as taken:
            for semaphore in self._needed(self._for_threads, for_snapshot):
                acquire(semaphore)
                self._for_threads.count(semaphore, taken)
                if self._must_give_up(semaphore, self._for_threads):
                    acquire(semaphore)
                taken.callback(semaphore.release)
            token = _has_slot.set(True)
            try:
                yield
            finally:
                _has_slot.reset(token)

    @asynccontextmanager
    async def async_slot(self, *, for_snapshot: bool = False) -> AsyncIterator[None]:
        """Hold a slot for a connection of an ``AsyncEngine``."""
        if _has_slot.get():
            yield
            return
        with ExitStack() as taken:
            try:
                async with asyncio.timeout(self._timeout):
                    slots = self._of_running_loop()
                    for semaphore in self._needed(slots, for_snapshot):
                        await semaphore.acquire()
                        slots.count(semaphore, taken)
                        if self._must_give_up(semaphore, slots):
                            await semaphore.acquire()
                        taken.callback(semaphore.release)
            except TimeoutError:
                raise self._all_in_use(for_snapshot) from None
            token = _has_slot.set(True)
            try:
                yield
            finally:
                _has_slot.reset(token)

    def _new_slots(self, semaphore: Callable[[int], S]) -> _Slots[S]:
        return _Slots(of_consumers=semaphore(self.max_slots), of_all=semaphore(self.max_slots), overflow=semaphore(1))

    def _needed(self, slots: _Slots[S], for_snapshot: bool) -> tuple[S, ...]:
        if not for_snapshot:
            return (slots.of_consumers, slots.of_all)
        consumers_hold_all = len(slots.consumers) >= self.max_slots and not slots.given_up.locked()
        return (slots.overflow,) if self._reserves_one and consumers_hold_all else (slots.of_all,)

    def _must_give_up(self, acquired: S, slots: _Slots[S]) -> bool:
        """Whether this permit becomes the one reserved for snapshots.

        True only once. A semaphore cannot shrink, so one consumer never releases it, and acquires it again.
        """
        is_too_large = self._reserves_one and acquired is slots.of_consumers
        return is_too_large and slots.given_up.acquire(blocking=False)

    def _of_running_loop(self) -> _Slots[asyncio.Semaphore]:
        """The semaphores of the running event loop.

        After ``dispose()``, an engine may go on with another event loop. A semaphore cannot.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._loop = loop
            self._for_tasks = self._new_slots(asyncio.Semaphore)
        return self._for_tasks

    def _all_in_use(self, for_snapshot: bool) -> PoolTimeoutError:
        max_slots = self.max_slots - 1 if self._reserves_one and not for_snapshot else self.max_slots
        return PoolTimeoutError(
            f"consumers and snapshots have used their {max_slots} connections of your engine's pool for"
            f" {self._timeout} s; look for a slow handler or snapshot, or raise pool_size"
        )
