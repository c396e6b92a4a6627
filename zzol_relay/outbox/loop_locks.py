"""Refuse to wait for a channel lock if waiting would deadlock an event loop.

A task can hold a channel lock across awaits. If a synchronous ``Session`` then waits for that lock on the event loop's
thread, the holder can never reach its commit. The database can't detect this deadlock, so the process would freeze
until the lock wait times out.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Collection
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection

from zzol_relay.base.background.event_loop import has_greenlets_for_threads
from zzol_relay.base.database.driver_private import has_unsent_bytes
from zzol_relay.base.errors import RecordingError
from zzol_relay.base.log import get_logger
from zzol_relay.outbox.sql.session_activity import is_active, session_id

_log = get_logger("zzol_relay.recorder")

_RETRY_INTERVAL_SECONDS = 0.05
"""Delay between lock attempts. A blocking attempt could deadlock if the creation of a channel is rolled back."""
_POLL_INTERVAL_SECONDS = 0.001
"""Delay between in-memory checks of the lock holders."""
_ASYNC_HOLDER_TIMEOUT_SECONDS = 0.1
"""How long to wait for an async holder. It may have already sent a ROLLBACK, which completes without the loop."""
_IDLE_HOLDER_TIMEOUT_SECONDS = 1.0
"""How long to wait for an idle synchronous holder. Another thread may commit its Session while the loop is blocked."""
_ACTIVE_HOLDER_TIMEOUT_SECONDS = 3.0
"""How long to wait for a holder that is running statements on another thread.

The wait must be limited because one of those statements may itself be waiting for a transaction on this loop.
"""


@dataclasses.dataclass(slots=True)
class _Loop:
    holders: WeakSet[LoopLocks] = dataclasses.field(default_factory=WeakSet)
    has_async_use: bool = False
    has_blocking_use: bool = False
    has_warned: bool = False


_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Loop] = WeakKeyDictionary()


class LoopLocks:
    """Tracks the channels that one transaction locks while running on an event loop.

    ``try_lock(connection, channel)`` tries to lock a channel without waiting, and returns whether it succeeded.
    """

    def __init__(self, connection: Connection, try_lock: Callable[[Connection, str], bool]) -> None:
        self._connection = connection
        self._try_lock = try_lock
        self._is_async = connection.dialect.is_async
        self._channels: set[str] = set()
        self._session_id: int | None = None
        self.is_committing = False
        """Whether the transaction's next command is COMMIT, in which case others can wait for its locks."""

    def before_lock(self, channels: Collection[str]) -> None:
        """Raise ``RecordingError`` if waiting for these channels would block the loop that their holder needs."""
        self.is_committing = False
        loop = _running_loop()
        if loop is None or not channels or self._connection.dialect.name == "sqlite":
            return
        _note_use(loop, is_async=self._is_async)
        if not self._is_async:
            self._session_id = session_id(self._connection)
            for channel in sorted(channels):
                self._lock_or_refuse(loop, channel)
        loop.holders.add(self)
        self._channels.update(channels)

    def _blocks(self, waiter: Connection, channel: str) -> bool:
        """Return whether this transaction has requested the channel's lock and may need the loop to release it."""
        if channel not in self._channels or self._connection is waiter or not self._connection.in_transaction():
            return False
        return not self.is_committing or self._has_unsent_commit()

    def _has_unsent_commit(self) -> bool:
        """Return whether the COMMIT is still buffered. uvloop before 0.23 only sends at the end of an iteration."""
        if not self._is_async or self._connection.invalidated:
            return False
        return has_unsent_bytes(self._connection.connection.driver_connection)

    def _holders(self, loop: _Loop, channel: str) -> list[LoopLocks]:
        return [each for each in loop.holders if each._blocks(self._connection, channel)]

    def _lock_or_refuse(self, loop: _Loop, channel: str) -> None:
        started_at = time.monotonic()
        retry_at = started_at
        idle_at = started_at + _IDLE_HOLDER_TIMEOUT_SECONDS
        while holders := self._holders(loop, channel):
            now = time.monotonic()
            if now < retry_at:
                time.sleep(_POLL_INTERVAL_SECONDS)
                continue
            # Only the database knows if the lock is still held: it may have rolled back the holder's transaction.
            if self._try_lock(self._connection, channel):
                return
            retry_at = time.monotonic() + _RETRY_INTERVAL_SECONDS
            waited = now - started_at
            if waited > _ASYNC_HOLDER_TIMEOUT_SECONDS and all(each._is_async for each in holders):
                raise _refusal(channel, "an AsyncSession")
            if now > idle_at:
                may_wait = waited < _ACTIVE_HOLDER_TIMEOUT_SECONDS and self._is_any_active(holders)
                if not may_wait and self._holders(loop, channel):
                    raise _refusal(channel, "another Session")
                idle_at = now + _IDLE_HOLDER_TIMEOUT_SECONDS

    def _is_any_active(self, holders: list[LoopLocks]) -> bool:
        """Return whether a holder is running statements. If so, it is on another thread, as the loop is blocked."""
        return any(is_active(self._connection, each._session_id) for each in holders if each._session_id is not None)


def _refusal(channel: str, holder: str) -> RecordingError:
    return RecordingError(
        f"{holder} on this event loop holds the channel {channel!r}, and cannot commit while this Session"
        " blocks the loop. Roll back. Use an AsyncSession here, or run the Session with asyncio.to_thread"
    )


def _running_loop() -> _Loop | None:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return None
    # With gevent, a waiting query yields to the event loop's greenlet, so it can't block the loop.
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
            "a Session and an AsyncSession record on one event loop. If the Session needs a channel that the"
            " AsyncSession has locked, the Session's transaction fails. Use only AsyncSession on the loop, or run the"
            " Session with asyncio.to_thread. With TLS to the database, uvloop must be 0.23 or later, or the loop can"
            " freeze instead"
        )
