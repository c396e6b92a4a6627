"""The blocks that one hub enforces: the database's rows and their copies in Redis, both held in memory."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.batches import batched
from zzol_relay.hub.blocks.change import LIFTED, Change, end_of_copy, now_ms, too_many_blocks
from zzol_relay.hub.redis.announcements import Directive
from zzol_relay.hub.redis.block_copies import change_of, copy_row, write_copy
from zzol_relay.hub.redis.registry import HubRegistry
from zzol_relay.hub.sql.blocks import BlockStore

READ_INTERVAL_SECONDS = 1.0
_STARTUP_TIMEOUT_SECONDS = 2.0
"""How long a starting hub waits for the rows. If they take longer, clients retry until the read has ended."""
_RECHECK_TIMEOUT_SECONDS = 1.0
_PURGE_INTERVAL_SECONDS = 600.0
_ROWS_PER_TURN = 500
"""How many rows to apply before letting other tasks run."""


class EnforcedBlocks:
    """Answers whether a user is blocked, without I/O.

    Only ``prepare_subscribe``, ``write_row`` and ``write_copy`` may run on another loop.
    """

    def __init__(self, store: BlockStore, registry: HubRegistry) -> None:
        self.on_block: Callable[[str, str], None] = lambda user, channel: None
        """Called with the user and the channel when a row brings a block that the hub didn't know."""
        self._store = store
        self._registry = registry
        self._copies = registry.blocks
        self._rows: dict[tuple[str, str], Change] = {}
        self._revision = 0
        self._purged_at = time.monotonic()
        self._first_expiry = math.inf
        self._reader = ThreadPool("blocks")
        self._writers = ThreadPool("blocks", 2)
        # One thread of its own, so that blocked users who keep trying use one connection, and delay no other work.
        self._recheckers = ThreadPool("blocks")
        self.reset()

    @property
    def are_known(self) -> bool:
        """Whether the hub has read the rows since it started, or has failed to but has read the copies."""
        return self._has_rows or (self._has_tried.is_set() and self._copies.is_loaded)

    def get(self, user: str, channel: str) -> bool:
        """Return whether the user is blocked in exactly this channel, or everywhere if the channel is empty."""
        row = self._rows.get((user, channel))
        if row is None:
            return bool(self._copies.get(user, channel))
        return self._newest(row).is_active

    def changed_at(self, user: str, channel: str) -> int:
        """Return when the user was blocked, in microseconds, or 0 if there is no such block."""
        row = self._rows.get((user, channel))
        if row is None:
            return self._copies.changed_at(user, channel)
        newest = self._newest(row)
        return newest.at if newest.is_active else 0

    def is_overruled(self, user: str, channel: str) -> bool:
        """Return whether a row that is newer than the copy has ended the block."""
        row = self._rows.get((user, channel))
        copy = self._copies.record(user, channel)
        return row is not None and copy is not None and row.at > copy.at and not row.is_active

    def _newest(self, row: Change) -> Change:
        copy = self._copies.record(row.user, row.channel)
        return change_of(row.key, copy) if copy is not None and copy.at > row.at else row

    # Reading the rows

    def reset(self) -> None:
        """Prepare for a start. The blocks in memory may be out of date by now."""
        self._has_rows = False
        self._copies.is_loaded = False
        self._has_tried = asyncio.Event()
        self._started_at = time.monotonic()

    async def wait_for_first_read(self) -> None:
        await wait_for_event(self._has_tried, self._started_at + _STARTUP_TIMEOUT_SECONDS - time.monotonic())

    async def follow(self) -> None:
        """Read the changed rows: at once on the first call, and after ``READ_INTERVAL_SECONDS`` on later ones."""
        if self._has_tried.is_set():
            await asyncio.sleep(READ_INTERVAL_SECONDS)
        self._purge()
        try:
            await self._read()
        finally:
            self._has_tried.set()

    async def _read(self) -> None:
        new = await self._reader.run(self._store.read_new, self._revision)
        for some in batched(new.changes, _ROWS_PER_TURN):
            self.take(some)
            await asyncio.sleep(0)
        self._revision = new.revision
        self._has_rows = True
        self._has_tried.set()
        if new.unnumbered:
            await self._reader.run(self._store.number, new.unnumbered)

    def take(self, rows: Sequence[Change]) -> None:
        for row in rows:
            known = self._rows.get(row.key)
            if known is not None and known.at > row.at:
                continue
            was_blocked = self.get(row.user, row.channel)
            self._rows[row.key] = row
            self._first_expiry = min(self._first_expiry, _expiry(row))
            if not was_blocked and self.get(row.user, row.channel):
                self.on_block(row.user, row.channel)

    def _purge(self) -> None:
        now = now_ms()
        if now < self._first_expiry or time.monotonic() - self._purged_at <= _PURGE_INTERVAL_SECONDS:
            return
        self._purged_at = time.monotonic()
        self._rows = {key: row for key, row in self._rows.items() if _expiry(row) > now}
        self._first_expiry = min(map(_expiry, self._rows.values()), default=math.inf)

    # Unblocks that have only just committed

    async def recheck(self, user: str, channel: str) -> None:
        """Read the row if the user seems to be blocked. Call this before refusing a client, which wouldn't retry."""
        if self.get(user, channel) and (row := await self._read_row(user, channel)):
            self.take([row])

    async def prepare_subscribe(self, user: str, channel: str) -> bool:
        """Return whether the user may be subscribed.

        If only the database has the user's unblock so far, announce it, or other hubs would drop the subscribe.
        """
        row = self._rows.get((user, channel))
        if self.get(user, channel):
            row = await self._read_row(user, channel) or row
        if row is None:
            return not self.get(user, channel)
        copy = self._copies.record(user, channel)
        if row.ends == LIFTED and (copy is None or copy.at < row.at):
            await self._registry.run_at_main(copy_row(self._registry.prefix, row))
        return not self._newest(row).is_active

    async def _read_row(self, user: str, channel: str) -> Change | None:
        """Return None if there is no row or the database doesn't answer, so that the blocks in memory decide."""
        try:
            async with asyncio.timeout(_RECHECK_TIMEOUT_SECONDS):
                return await self._recheckers.run(self._store.read, user, channel)
        except Exception:
            # ``follow`` reports the error.
            return None

    # Writing

    async def write_row(self, user: str, channel: str, ends: int) -> Change:
        """Store a change in the database."""
        copy = self._copies.record(user, channel)
        if ends != LIFTED and copy is not None and copy.at > self._row_time(user, channel):
            # The row decides when the block ends, so it needs any change that only Redis has received.
            await self._writers.run(self._store.merge, [change_of((user, channel), copy)])
        return await self._writers.run(self._store.write, user, channel, ends)

    async def write_copy(self, directive: Directive, ends: int, row: Change | None) -> None:
        """Store a change in Redis, and announce it. ``row`` is None if the database doesn't have the change."""
        change = row or self._change_without_row(directive.user, directive.channel, ends)
        known_at = row.at if row else self._row_time(directive.user, directive.channel)
        command = write_copy(self._registry.prefix, change, directive, known_at=known_at, has_row=row is not None)
        (stored,) = await self._registry.run_at_main(command)
        if not stored:
            raise too_many_blocks()

    def _change_without_row(self, user: str, channel: str, ends: int) -> Change:
        at = time.time_ns() // 1000
        if known := self._rows.get((user, channel)):
            # The database's clock may be ahead of ours.
            at = max(at, known.at + 1)
            newest = self._newest(known)
            if LIFTED < ends < newest.ends:
                # Repeat the longer block with its own time, or it would outrank an unblock that has yet to commit.
                ends = newest.ends
                at = newest.at + 1
        return Change(user, channel, ends, at, kept_until=end_of_copy(ends))

    def _row_time(self, user: str, channel: str) -> int:
        row = self._rows.get((user, channel))
        return 0 if row is None else row.at


def _expiry(row: Change) -> int:
    return max(row.ends, row.kept_until)
