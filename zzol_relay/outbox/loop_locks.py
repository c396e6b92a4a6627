"""Refuses a lock that would deadlock an event loop.

A task holds a channel's lock across awaits. If a ``Session`` then waits for that channel on the loop's own thread, the
holder cannot reach its commit. The server sees no cycle, so the process freezes until the lock timeout.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Collection
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection

from zzol_relay.base.background.event_loop import has_greenlets_for_threads
from zzol_relay.base.errors import RecordingError
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.recorder")

_RETRY_INTERVAL_SECONDS = 0.05
_ASYNC_HOLDER_TIMEOUT_SECONDS = 0.1
"""The holder's ROLLBACK may be on its way to the server, and that needs no loop."""
_SYNC_HOLDER_TIMEOUT_SECONDS = 1.0
"""Its task may have passed that Session to a thread, which can commit while the loop is blocked."""


@dataclasses.dataclass(slots=True)
class _Loop:
    holders: WeakSet[LoopLocks] = dataclasses.field(default_factory=WeakSet)
    has_async_use: bool = False
    has_blocking_use: bool = False
    has_warned: bool = False


_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Loop] = WeakKeyDictionary()


class LoopLocks:
    """The channels of one transaction, if it runs on an event loop. One instance per transaction.

    ``try_lock(connection, channel)`` locks a channel without waiting, and returns whether it could.
    """

    def __init__(self, connection: Connection, try_lock: Callable[[Connection, str], bool]) -> None:
        self._connection = connection
        self._try_lock = try_lock
        self._is_async = connection.dialect.is_async
        self._channels: set[str] = set()
        self.is_committing = False
        """Whether its next command is the COMMIT. Others may wait for that."""

    def before_lock(self, channels: Collection[str]) -> None:
        """Raises ``RecordingError`` if waiting for these channels would block the loop that their holder needs."""
        self.is_committing = False
        loop = _running_loop()
        if loop is None or not channels or self._connection.dialect.name == "sqlite":
            return
        _note_use(loop, is_async=self._is_async)
        if not self._is_async:
            for channel in sorted(channels):
                holder = next((each for each in loop.holders if each._blocks(self._connection, channel)), None)
                if holder is not None:
                    self._lock_or_refuse(channel, holder)
        loop.holders.add(self)
        self._channels.update(channels)

    def _blocks(self, waiter: Connection, channel: str) -> bool:
        if channel not in self._channels or self.is_committing or self._connection is waiter:
            return False
        return self._connection.in_transaction()

    def _lock_or_refuse(self, channel: str, holder: LoopLocks) -> None:
        timeout = _ASYNC_HOLDER_TIMEOUT_SECONDS if holder._is_async else _SYNC_HOLDER_TIMEOUT_SECONDS
        deadline = time.monotonic() + timeout
        # Only the server knows whether the holder still has the lock: it may have rolled the transaction back.
        while not self._try_lock(self._connection, channel):
            if not holder._blocks(self._connection, channel):
                return
            if time.monotonic() > deadline:
                kind = "an AsyncSession" if holder._is_async else "another Session"
                raise RecordingError(
                    f"{kind} on this event loop holds the channel {channel!r}, and cannot commit while this Session"
                    " blocks the loop. Roll back. Use an AsyncSession here, or run the Session with asyncio.to_thread"
                )
            time.sleep(_RETRY_INTERVAL_SECONDS)


def _running_loop() -> _Loop | None:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return None
    # With gevent, a query that waits lets the loop's greenlet run.
    if has_greenlets_for_threads():
        return None
    if loop not in _loops:
        _loops[loop] = _Loop()
    return _loops[loop]


def _note_use(loop: _Loop, *, is_async: bool) -> None:
    if is_async:
        loop.has_async_use = True
    else:
        loop.has_blocking_use = True
    if loop.has_async_use and loop.has_blocking_use and not loop.has_warned:
        loop.has_warned = True
        _log.warning(
            "a Session and an AsyncSession record on one event loop. If they meet in a channel, the Session's"
            " transaction fails. Use only AsyncSession on the loop, or run the Session with asyncio.to_thread"
        )
