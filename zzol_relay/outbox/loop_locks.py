"""Refuses a lock that would deadlock an event loop.

An ``AsyncSession`` holds a channel's lock across awaits. If a ``Session`` then waits for that channel on the loop's own
thread, the holder cannot reach its commit. The server sees no cycle, so the process freezes until the lock timeout.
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

_RETRY_DELAYS_SECONDS = (0.0, 0.02, 0.08)
"""The holder's ROLLBACK may be on its way to the server, and that needs no loop."""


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
        self._channels: set[str] = set()

    def before_lock(self, channels: Collection[str]) -> None:
        """Raises ``RecordingError`` if waiting for these channels would block the loop that their holder needs."""
        loop = _running_loop()
        if loop is None or not channels or self._connection.dialect.name == "sqlite":
            return
        if self._connection.dialect.is_async:
            loop.has_async_use = True
            loop.holders.add(self)
            self._channels.update(channels)
        else:
            loop.has_blocking_use = True
        _warn_of_mixed_use(loop)
        if not self._connection.dialect.is_async:
            for channel in sorted(channels):
                if any(channel in holder._channels for holder in loop.holders):
                    self._lock_or_refuse(channel)

    def release(self) -> None:
        """The transaction has ended, or its next command is the COMMIT. Others may wait for that."""
        self._channels.clear()

    def _lock_or_refuse(self, channel: str) -> None:
        # Only the server knows whether the holder still has the lock: it may have rolled the transaction back.
        for delay in _RETRY_DELAYS_SECONDS:
            time.sleep(delay)
            if self._try_lock(self._connection, channel):
                return
        raise RecordingError(
            f"an AsyncSession on this event loop holds the channel {channel!r}, and cannot commit while this Session"
            " blocks the loop. Roll back. Use an AsyncSession here too, or run the Session with asyncio.to_thread()"
        )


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


def _warn_of_mixed_use(loop: _Loop) -> None:
    if loop.has_async_use and loop.has_blocking_use and not loop.has_warned:
        loop.has_warned = True
        _log.warning(
            "a Session and an AsyncSession record on one event loop. If they meet in a channel, the Session's"
            " transaction fails. Use only AsyncSession on the loop, or run the Session with asyncio.to_thread()"
        )
