"""Acknowledge a shard's handled entries in batches.

The first entry after an idle period is acknowledged immediately, and entries that follow within 100 ms share one
command. While more keep coming, it waits for up to 500 ms. If the process dies before sending that command, the entries
are redelivered and the inbox deduplicates them.

Entries without a sequence number are never delayed, because the acknowledgment is the only way for a snapshot to tell
that they have been handled.
"""

from __future__ import annotations

import asyncio
import math

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.consumers.data_loss.fetcher import OutboxFetcher
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.redis.group import Group, Received

_INTERVAL_SECONDS = 0.1
_MAX_INTERVALS = 5


class Acknowledgements:
    """Tracks entries that are committed but still pending in Redis. Not thread-safe."""

    def __init__(self, group: Group, safeguards: ConsumerSafeguards, fetcher: OutboxFetcher) -> None:
        self._fetcher = fetcher
        self._group = group
        self._safeguards = safeguards
        self._handled: dict[tuple[str, str], Received] = {}
        """Keyed by (shard generation, entry ID)."""
        self._has_entries = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._sending = asyncio.Lock()

    def add(self, received: Received, *, is_applied: bool) -> None:
        """Queue an entry for acknowledgment.

        Only entries that were applied on their first delivery may be delayed. For any other entry, a crash during the
        delay could use up an attempt.
        """
        self._handled[received.generation, received.id] = received
        self._has_entries.set()
        lacks_sequence = received.entry is not None and received.entry.sequence is None
        if received.needs_counting or not is_applied or lacks_sequence:
            self.flush_soon()

    def holds(self, id_: str) -> bool:
        return (self._group.generation, id_) in self._handled

    async def flush(self) -> None:
        """Acknowledge the queued entries now. On failure, they stay queued for the next call."""
        async with self._sending:
            self._is_urgent.clear()
            # Take a copy, because more entries may be added while we wait for Redis.
            sent = self._handled.copy()
            if sent:
                await self._group.ack(list(sent.values()), self._safeguards.watermark(self._group.key))
                await self._fetcher.finished(sent.values())
            for key in sent:
                del self._handled[key]
            if not self._handled:
                self._has_entries.clear()

    def flush_soon(self) -> None:
        self._is_urgent.set()

    async def keep_flushing(self) -> None:
        clock = asyncio.get_running_loop().time
        flushed_at = -math.inf
        while True:
            await self._has_entries.wait()
            elapsed = clock() - flushed_at
            # Skip the wait if no time has elapsed: a test may have frozen the clock, and the timer would never fire.
            if 0 < elapsed < _INTERVAL_SECONDS:
                await self._wait_for_more(_INTERVAL_SECONDS - elapsed)
            await self.flush()
            flushed_at = clock()

    async def _wait_for_more(self, seconds: float) -> None:
        for _ in range(_MAX_INTERVALS):
            count = len(self._handled)
            await wait_for_event(self._is_urgent, seconds)
            if len(self._handled) <= count:
                return
            seconds = _INTERVAL_SECONDS
