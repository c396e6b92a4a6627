"""Chooses a consumer's next replay: in the order of the dead letters' ids, and one at a time in each channel.

A *round* reads the ids of all pending replays once, page by page. It skips a channel whose oldest replay waits, or is
locked by another process. Waits end only between two rounds, or the first replays would come again and again.
"""

from __future__ import annotations

import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from sqlalchemy import Connection

from zzol_relay.consumers.sql.dead_letters import DeadLetterQueue, PendingReplay, Replay

_UNORDERED_LANES = 64
_MAX_BUSY_CHANNELS = 10_000
_MAX_SKIPPED_ROWS_PER_SECOND = 20_000
"""A round that has skipped many replays delays the next one, so that the polls of a large queue have a fixed cost."""


class _Wait(NamedTuple):
    id: int
    event_id: uuid.UUID | None
    until: float
    reason: str
    """Empty unless the handler has requested the wait."""


class ReplayQueue:
    """One instance per consumer and process, used by one replay at a time."""

    def __init__(self, dead_letters: DeadLetterQueue, consumer: str) -> None:
        self._dead_letters = dead_letters
        self._consumer = consumer
        self._page: deque[PendingReplay] = deque()
        self._last_id = 0
        self._waits: dict[str, _Wait] = {}
        self._busy_channels: set[str] = set()
        self._skipped_rows = 0
        self._next_round_at = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._next_round_at

    @property
    def has_waits(self) -> bool:
        return bool(self._waits)

    def lock_next(self, connection: Connection, is_ours: Callable[[str], bool] = lambda channel: True) -> Replay | None:
        """The next replay, locked until the transaction ends. None at the end of the round."""
        while self._page or self._read_page(connection):
            pending = self._page.popleft()
            if is_ours(pending.channel) and not self._must_wait(pending):
                if dead := self._dead_letters.lock_oldest(connection, self._consumer, pending):
                    return dead
                if pending.is_ordered:
                    self.skip(pending)
            self._skipped_rows += 1
        return None

    def repeat(self, dead: Replay) -> None:
        """Let this replay come next again."""
        self._page.appendleft(PendingReplay(dead.id, dead.channel))

    def skip(self, replay: Replay | PendingReplay) -> None:
        """Leave a channel that another transaction holds to the next round."""
        if len(self._busy_channels) >= _MAX_BUSY_CHANNELS:
            self._busy_channels.clear()
        self._busy_channels.add(_lane_of(replay))

    def delay(self, dead: Replay, seconds: float, reason: str = "") -> None:
        """Let a replay wait, and with it the later ones of its channel."""
        self._waits[_lane_of(dead)] = _Wait(dead.id, dead.event_id, time.monotonic() + seconds, reason)

    def reason(self) -> str:
        """The reason of any handler that has raised ``RetryLater``, or ''. Thread-safe."""
        return next((each.reason for each in self._waits.copy().values() if each.reason), "")

    async def end_round(self, find_due: Callable[[Collection[uuid.UUID]], Awaitable[Collection[uuid.UUID]]]) -> None:
        """End the waits whose time is over, and those that ``find_due`` returns."""
        due = await find_due([each.event_id for each in self._waits.values() if each.event_id is not None])
        now = time.monotonic()
        self._waits = {
            channel: each for channel, each in self._waits.items() if each.until > now and each.event_id not in due
        }
        self._next_round_at = now + self._skipped_rows / _MAX_SKIPPED_ROWS_PER_SECOND
        self._skipped_rows = 0
        self._busy_channels.clear()
        self._last_id = 0

    def end_waits(self) -> None:
        self._waits = {}

    def _must_wait(self, pending: PendingReplay) -> bool:
        lane = _lane_of(pending)
        wait = self._waits.get(lane)
        return lane in self._busy_channels or (wait is not None and wait.id <= pending.id)

    def _read_page(self, connection: Connection) -> bool:
        if not (self._skipped_rows or self._waits or self._busy_channels):
            # All earlier rows are finished, unless an operator has replayed one since. That one comes first.
            self._last_id = 0
        self._page.extend(self._dead_letters.pending_after(connection, self._consumer, self._last_id))
        if not self._page:
            return False
        self._last_id = self._page[-1].id
        return True


def _lane_of(replay: Replay | PendingReplay) -> str:
    """The replays that wait together: a channel's, or a share of those without a key, as with live events."""
    return replay.channel if ":" in replay.channel else f"{replay.channel}/{replay.id % _UNORDERED_LANES}"
