"""Refuse to start a projection from nothing if Redis has lost its states, and no repair will bring their events back.

A shard without a snapshot is usually just new, so the refusal needs all of these:

1. The database shows that the projection had a snapshot in another Redis, or before this one was emptied. A snapshot
   that an operator has deleted doesn't count.
2. The outbox has events of the shard from before this Redis, and no repair will resend them.
3. No running process saves its states while we wait.

Only the database can tell a new shard from a lost one, so a shard without a snapshot isn't loaded during its outage.

The states aren't rebuilt from the outbox: nothing proves that it is complete, and old timers would fire again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.projections.redis.store import ProjectionStore
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.recovery.losses.shard_state import earlier

_log = get_logger("zzol_relay.projection")

_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.25
_RECORD_TIMEOUT_SECONDS = 1.0
"""Short, because the caller also has to renew its lease."""
_RECORD_RETRY_SECONDS = 30.0


class LostStates:
    """The check for one projection. Methods take a shard key."""

    def __init__(self, name: str, version: int, store: ProjectionStore, history: ProjectionHistory) -> None:
        self._name = name
        self._version = version
        self._store = store
        self._history = history
        self._thread = ThreadPool("projection", 4)
        self._recorded_epochs: dict[str, str] = {}
        self._record_at = 0.0

    async def record_snapshot(self, key: str, epoch: str) -> None:
        """Record in the database that the shard has a snapshot in this epoch. Never raises."""
        if self._recorded_epochs.get(key) == epoch or time.monotonic() < self._record_at:
            return
        try:
            async with asyncio.timeout(_RECORD_TIMEOUT_SECONDS):
                current, birth = await self._store.epoch_and_birth(key)
                if current == epoch:
                    await self._thread.run(self._history.record, key, birth)
                    self._recorded_epochs[key] = epoch
        except Exception as error:
            # An application that publishes only direct events may not have the relay's tables.
            self._record_at = time.monotonic() + _RECORD_RETRY_SECONDS
            _log.debug("could not record that a projection has run", extra={"key": key, "error": type(error).__name__})

    async def wait_for_snapshot(self, key: str, began: str, now_ms: int) -> bool:
        """Check a shard that has no snapshot. Return True if one has appeared, or False if the shard may start empty.

        ``began`` is the entry ID at which the shard's epoch began. Raises ``ConfigurationError`` to refuse the start.
        Database and Redis errors propagate.
        """
        if not await self._are_lost(key, began, now_ms):
            return False
        _log.warning("Redis has lost a projection's snapshot; waiting for a process that has it", extra={"key": key})
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_SECONDS):
                while not await self._store.has_snapshot(key):
                    await asyncio.sleep(_POLL_SECONDS)
        if await self._store.has_snapshot(key):
            return True
        # Check again, because a repair may have resent more than we expected.
        if not await self._are_lost(key, began, now_ms):
            return False
        raise ConfigurationError(
            f"the projection {self._name!r} has lost its states, because Redis is new or was emptied, and {key} lacks"
            " earlier events. Restore Redis from a backup, or correct redis_url. To start from the events that the"
            f" stream still has, now and after every later loss, pass incomplete_version={self._version}"
        )

    async def _are_lost(self, key: str, began: str, now_ms: int) -> bool:
        _, birth = await self._store.epoch_and_birth(key)
        if await self._thread.run(self._history.birth, key) in ("", birth):
            return False
        first_entries = (await self._store.entries(key, "0-0")).entries[:1]
        before = earlier(began, *(entry.id for entry in first_entries))
        return await self._thread.run(self._history.has_unrepaired_events, key, before, now_ms)
