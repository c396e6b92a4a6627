"""Limits how much of the application's connection pool consumers and snapshots can use."""

from __future__ import annotations

import asyncio
import dataclasses
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.pool import Pool, QueuePool
from sqlalchemy.util import greenlet_spawn

from zzol_relay.base.database.sqlalchemy_private import max_overflow

_has_slot: ContextVar[bool] = ContextVar("zzol_relay_has_place", default=False)


@dataclasses.dataclass(slots=True, eq=False)
class _Request:
    """One use of a slot. If it has to wait, ``granted`` tells when it gets one."""

    consumer: str
    is_replay: bool
    for_snapshot: bool
    granted: Future[None] | None = None


class PoolShare:
    """Limits the relay's use of ``pool``, leaving a fifth of it (at least one connection) for the application.

    For example, the relay gets 12 slots in a pool of 15 connections, and 1 in a pool of 2. A pool of 1 is shared.

    If there are at least two slots, ``expect_snapshots`` reserves one for snapshots, so that slow handlers can't keep
    clients from joining. Consumers can then use 11 of the 12 slots, and snapshots can use any free slot. If consumers
    already hold all 12 at that point, snapshots use a 13th connection until the first handler finishes.

    Each of the ``consumers`` has a slot reserved for its live events, so that slow ones can't starve it. At most two
    thirds of the slots stay free for that, or many idle consumers would leave a busy one with a single connection.
    The replays of all consumers together get at most half of the slots.

    Acquire a slot before connecting. Like a pool checkout, this raises SQLAlchemy's ``TimeoutError`` after
    ``pool_timeout``. Acquiring never blocks if the pool is unlimited or absent.

    Slots are reentrant, because a handler that takes a snapshot could otherwise deadlock.

    A connection that is kept between transactions has no slot. To stay within the share nevertheless, connections are
    kept only while at most half of it is in use, and are all returned as soon as more than half of the slots are taken.
    """

    def __init__(self, pool: Pool | None = None) -> None:
        self.max_slots = sys.maxsize
        self._timeout: float | None = None
        if isinstance(pool, QueuePool) and max_overflow(pool) >= 0:
            capacity = pool.size() + max_overflow(pool)
            self.max_slots = max(1, capacity - max(1, capacity // 5))
            self._timeout = pool.timeout()
        self.keepers: set[Callable[[], None]] = set()
        """Functions that return idle kept connections to the pool."""
        self.consumers: set[str] = set()
        """The names of the running consumers."""
        self._reserves_one = False
        # Reentrant, because the garbage collector may end an abandoned task's slot at any time.
        self._lock = threading.RLock()
        self._waiting: list[_Request] = []
        self._used = 0
        self._snapshots = 0
        self._live: Counter[str] = Counter()
        self._replays: Counter[str] = Counter()
        """These two count each consumer's slots, and have no zeros."""

    def expect_snapshots(self) -> None:
        """Reserve a slot for snapshots from now on. If consumers hold every slot, reserve the next one released."""
        self._reserves_one = self.max_slots > 1

    def has_room_to_keep(self, pool: Pool) -> bool:
        """Return whether a connection that is checked out of ``pool`` may stay out after its transaction."""
        if not isinstance(pool, QueuePool):
            return False
        # A share without a limit may still serve a pool that has one.
        overflow = max_overflow(pool)
        limit = self.max_slots if overflow < 0 else min(self.max_slots, pool.size() + overflow)
        return max(pool.checkedout(), self._used) <= limit // 2

    @contextmanager
    def slot(self, consumer: str = "", *, is_replay: bool = False, for_snapshot: bool = False) -> Iterator[None]:
        """Hold a slot while using an ``Engine`` connection."""
        if _has_slot.get():
            yield
            return
        request = self._request(_Request(consumer, is_replay, for_snapshot))
        token = _has_slot.set(True)
        try:
            if request.granted is not None:
                try:
                    request.granted.result(self._timeout)
                except TimeoutError:
                    raise self._all_in_use(for_snapshot) from None
            if self._used > self.max_slots // 2:
                self._return_kept()
            yield
        finally:
            self._end(request)
            _has_slot.reset(token)

    @asynccontextmanager
    async def async_slot(
        self, consumer: str = "", *, is_replay: bool = False, for_snapshot: bool = False
    ) -> AsyncIterator[None]:
        """Hold a slot while using an ``AsyncEngine`` connection."""
        if _has_slot.get():
            yield
            return
        request = self._request(_Request(consumer, is_replay, for_snapshot))
        token = _has_slot.set(True)
        try:
            if request.granted is not None:
                try:
                    async with asyncio.timeout(self._timeout):
                        await asyncio.wrap_future(request.granted)
                except TimeoutError:
                    raise self._all_in_use(for_snapshot) from None
            if self._used > self.max_slots // 2:
                await greenlet_spawn(self._return_kept)
            yield
        finally:
            self._end(request)
            _has_slot.reset(token)

    @contextmanager
    def lazy_slot(self, consumer: str) -> Iterator[LazySlot]:
        """Provide a slot for code that needs a connection only at times, or not at all."""
        slot = LazySlot(self, consumer)
        token = _has_slot.set(True)
        try:
            yield slot
        finally:
            slot.close()
            _has_slot.reset(token)

    def _request(self, request: _Request) -> _Request:
        with self._lock:
            if self._may_start(request):
                self._count(request, 1)
            else:
                request.granted = Future()
                # A running future can't be canceled, so only ``_end`` withdraws the request.
                request.granted.set_running_or_notify_cancel()
                self._waiting.append(request)
        return request

    def _end(self, request: _Request) -> None:
        """Withdraw a waiting request, or pass its slot on to the first one that may have it."""
        with self._lock:
            if request in self._waiting:
                self._waiting.remove(request)
                return
            self._count(request, -1)
            while following := next(filter(self._may_start, self._waiting), None):
                self._waiting.remove(following)
                self._count(following, 1)
                assert following.granted is not None
                following.granted.set_result(None)

    def _may_start(self, request: _Request) -> bool:
        if request.for_snapshot:
            return self._used < self.max_slots or (self._reserves_one and not self._snapshots)
        free = self._consumer_slots - (self._used - self._snapshots)
        if self._used >= self.max_slots or free <= 0:
            return False
        max_reserved = self._consumer_slots * 2 // 3
        if request.is_replay:
            if self._replays.total() >= max(1, self.max_slots // 2):
                return False
            # If there are more consumers than reserved slots, steady live traffic could shut out replays forever.
            if len(self.consumers) > max_reserved and request.consumer not in self._replays:
                return True
        elif request.consumer not in self._live:
            return True
        return free > min(len(self.consumers.difference(self._live)), max_reserved)

    def _count(self, request: _Request, change: int) -> None:
        self._used += change
        if request.for_snapshot:
            self._snapshots += change
            return
        slots = self._replays if request.is_replay else self._live
        slots[request.consumer] += change
        if not slots[request.consumer]:
            del slots[request.consumer]

    @property
    def _consumer_slots(self) -> int:
        return self.max_slots - 1 if self._reserves_one else self.max_slots

    def _return_kept(self) -> None:
        for return_all in self.keepers.copy():
            return_all()

    def _all_in_use(self, for_snapshot: bool) -> PoolTimeoutError:
        max_slots = self.max_slots if for_snapshot else self._consumer_slots
        return PoolTimeoutError(
            f"consumers and snapshots have used or reserved their {max_slots} connections of your engine's pool for"
            f" {self._timeout} s; look for a slow handler or snapshot, or raise pool_size"
        )


class LazySlot:
    """A slot that is held only while it has users, such as open transactions. Thread-safe.

    It's for a task's call, which may have had its effect already. ``acquire`` therefore waits for other calls to end,
    instead of failing after ``pool_timeout``.
    """

    def __init__(self, share: PoolShare, consumer: str) -> None:
        self._share = share
        self._consumer = consumer
        self._lock = threading.RLock()
        self._users: set[object] = set()
        self._request: _Request | None = None
        self._is_closed = False

    def acquire(self, user: object) -> None:
        with self._lock:
            if self._is_closed:
                return
            self._users.add(user)
            if self._request is None:
                self._request = self._share._request(_Request(self._consumer, is_replay=False, for_snapshot=False))
            granted = self._request.granted
        if granted is not None:
            granted.result()
        if self._share._used > self._share.max_slots // 2:
            self._share._return_kept()

    def release(self, user: object) -> None:
        with self._lock:
            self._users.discard(user)
            if not self._users:
                self._end()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._end()

    def _end(self) -> None:
        request = self._request
        self._request = None
        if request is not None:
            self._share._end(request)
            # Don't leave a thread waiting that has outlived its call.
            if request.granted is not None and not request.granted.done():
                request.granted.set_result(None)
