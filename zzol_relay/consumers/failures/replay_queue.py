"""Choose a consumer's next replay, in dead letter ID order and one at a time per channel.

Replays run in *rounds*. A *scan* is a round that pages through the IDs of all pending replays, skipping any channel
whose oldest replay is postponed or locked by another process. Delays expire only between rounds; otherwise the first
replays could be retried over and over and starve the rest. A round ends when it has no more replays to start, so slow
ones may still be running during later rounds.

When many replays are postponed, most rounds skip the scan and retry only those whose delay has expired. A scan is
requested when one of these isn't postponed again (the next replay in its channel may then run), or when the audit log
shows an operator action. An occasional unconditional scan picks up all other changes.
"""

from __future__ import annotations

import heapq
import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Container
from typing import NamedTuple

from sqlalchemy import Connection

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.deployment.sql.heartbeat import Failing
from zzol_relay.consumers.failures.operator_actions import OperatorActions
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue, PendingReplay, Replay

_MAX_BUSY_CHANNELS = 10_000
_MAX_FAILING = 100
"""Maximum number of replays whose failures are counted. Only one of them is reported anyway."""
_MAX_WAITS = 100_000
"""Maximum number of channels with a tracked delay. Any others are retried on every scan, possibly too early."""
_MAX_ENDED_WAITS_PER_ROUND = 1000
"""Limits how many retries can run ahead of a new replay. Retries requested by an operator don't count."""
_SMALL_QUEUE_ROWS = 200
"""With at most this many waiting replays, every round is a scan."""
_MAX_SKIPPED_ROWS_PER_SECOND = 20_000
_IDLE_ROWS_PER_SECOND = 100
"""These two rates throttle scans.

If a scan leaves 50,000 replays, the next is due 500 s later, or 2.5 s later if something has changed.
"""


class _Wait(NamedTuple):
    replay: PendingReplay
    event_id: uuid.UUID | None
    until: float
    reason: str
    """The ``RetryLater`` reason, or '' if the handler didn't request the delay."""


class ReplayQueue:
    """One consumer's replay schedule in this process.

    Call ``end`` for each replay that was tried and won't be tried again. Only channels that pass ``is_ours`` run.
    """

    def __init__(self, dead_letters: DeadLetterQueue) -> None:
        self.is_ours: Callable[[str], bool] = lambda channel: True
        self.buffered_lanes: Container[str] = ()
        """The lanes whose replays the caller has read, and not yet finished or dropped."""
        self._dead_letters = dead_letters
        self._page: list[PendingReplay] = []
        self._last_id = 0
        self._waits: dict[str, _Wait] = {}
        self._busy_channels: set[str] = set()
        self._skipped_rows = 0
        self._thread = ThreadPool("replays")
        self._failing: dict[PendingReplay, Failing] = {}
        self._is_scan = True
        self._scanned_at = 0.0
        self._waiting_rows = 0
        self._found_waits: set[str] = set()
        """The lanes whose postponed replay was confirmed to be still pending during this round."""
        self._has_changed = False
        self._actions = OperatorActions(dead_letters)

    @property
    def has_waits(self) -> bool:
        return bool(self._waits)

    async def next_page(
        self, read_after: Callable[[int], Awaitable[list[PendingReplay]]], *, is_idle: bool
    ) -> list[PendingReplay]:
        """Return the round's next replays, if any. ``is_idle`` means that the caller is done with all earlier ones."""
        if not self._is_scan:
            page = self._page
            self._page = []
            return page
        if is_idle and not (self._skipped_rows or self._waits or self._busy_channels):
            # All earlier replays are finished. Start over, in case an operator has since replayed an older dead letter.
            self._last_id = 0
        if page := await read_after(self._last_id):
            self._last_id = page[-1].id
        return page

    def admits(self, pending: PendingReplay) -> bool:
        """Return whether the replay may run in this round. If not, count it as skipped."""
        if must_wait := not self.is_ours(pending.channel) or self._must_wait(pending):
            self._skipped_rows += 1
        return not must_wait

    def count_skipped(self) -> None:
        """Count a row that a scan has read but couldn't use. Many such rows make scans less frequent."""
        self._skipped_rows += 1

    def is_held_elsewhere(self, connection: Connection, pending: PendingReplay) -> bool:
        """Return whether a postponed replay that couldn't be locked is still pending. Thread-safe."""
        return not self._is_scan and self._dead_letters.is_pending(connection, pending)

    def miss(self, pending: PendingReplay, *, is_held_elsewhere: bool) -> None:
        """Pass over a replay that couldn't be locked."""
        self._skipped_rows += 1
        if is_held_elsewhere:
            # Another process is trying this replay. The queue hasn't changed, so don't trigger a scan.
            self._add_wait(_Wait(pending, None, time.monotonic(), ""))
            return
        self.end(pending)
        if pending.is_ordered:
            self.skip(pending)

    def end(self, pending: PendingReplay) -> None:
        """Report a replay that has ended without being postponed, so the next in its channel may run. Thread-safe."""
        self._failing.pop(pending, None)
        self.request_scan()

    def skip(self, replay: Replay | PendingReplay) -> None:
        """Skip the replay's channel until the next round, typically because another transaction has locked it."""
        if len(self._busy_channels) >= _MAX_BUSY_CHANNELS:
            self._busy_channels.clear()
        self._busy_channels.add(PendingReplay(replay.id, replay.channel).lane)

    def delay(self, dead: Replay, seconds: float, reason: str = "") -> None:
        """Postpone a replay, along with all later replays in its channel."""
        self._skipped_rows += 1
        self._add_wait(_Wait(dead.pending, dead.event_id, time.monotonic() + seconds, reason))

    def count_failure(self, dead: Replay, error: str) -> None:
        """Count a failure that doesn't use up an attempt. The count lasts while the replay is repeated or delayed."""
        replay = dead.pending
        before = self._failing.get(replay)
        if before is not None or len(self._failing) < _MAX_FAILING:
            attempts = 1 if before is None else before.attempts + 1
            self._failing[replay] = Failing(str(dead.event_id), attempts, error)

    def failing(self) -> list[Failing]:
        """Return the failures counted by ``count_failure``. Thread-safe."""
        return list(self._failing.copy().values())

    def request_scan(self) -> None:
        self._has_changed = True

    def reason(self) -> str:
        """Return the ``RetryLater`` reason of one postponed replay, or '' if there is none. Thread-safe."""
        return next((each.reason for each in self._waits.copy().values() if each.reason), "")

    async def end_round(self, find_due: Callable[[Collection[uuid.UUID]], Awaitable[Collection[uuid.UUID]]]) -> None:
        """Plan the next round, releasing the replays whose delay has expired.

        If the next round is a scan, also release the replays whose event IDs ``find_due`` returns.
        """
        now = time.monotonic()
        if self._is_scan:
            self._waits = {lane: each for lane, each in self._waits.items() if lane in self._found_waits}
            self._waiting_rows = max(self._skipped_rows, len(self._waits))
            self._scanned_at = now
        self._failing = {replay: each for replay, each in self._failing.copy().items() if self._will_run_again(replay)}
        needs_scan = await self._needs_scan(now - self._scanned_at)
        if needs_scan:
            due = await find_due([each.event_id for each in self._waits.values() if each.event_id and each.until > now])
            self._waits = {lane: each for lane, each in self._waits.items() if each.event_id not in due}
            self._has_changed = False
        ended = self._end_expired_waits()
        self._page = [] if needs_scan else ended
        self._is_scan = needs_scan
        self._skipped_rows = 0
        # A running batch may just have delayed or skipped its lane, whose buffered replays must then be dropped.
        self._found_waits = {lane for lane in self._found_waits if lane in self.buffered_lanes}
        self._busy_channels = {lane for lane in self._busy_channels.copy() if lane in self.buffered_lanes}
        self._last_id = 0

    def end_waits(self) -> None:
        self._waits = {}
        self.request_scan()

    async def _needs_scan(self, seconds_since_scan: float) -> bool:
        if self._waiting_rows <= max(_SMALL_QUEUE_ROWS, seconds_since_scan * _IDLE_ROWS_PER_SECOND):
            return True
        if await self._thread.run(self._actions.have_changed):
            self.request_scan()
        return self._has_changed and self._waiting_rows <= seconds_since_scan * _MAX_SKIPPED_ROWS_PER_SECOND

    def _end_expired_waits(self) -> list[PendingReplay]:
        now = time.monotonic()
        expired = ((each.until, lane) for lane, each in self._waits.items() if each.until <= now)
        longest = heapq.nsmallest(_MAX_ENDED_WAITS_PER_ROUND, expired)
        return sorted(self._waits.pop(lane).replay for _, lane in longest)

    def _add_wait(self, wait: _Wait) -> None:
        lane = wait.replay.lane
        if len(self._waits) >= _MAX_WAITS and lane not in self._waits:
            self.skip(wait.replay)
            return
        self._waits[lane] = wait
        self._found_waits.add(lane)

    def _will_run_again(self, replay: PendingReplay) -> bool:
        wait = self._waits.get(replay.lane)
        return replay.lane in self.buffered_lanes or (wait is not None and wait.replay == replay)

    def _must_wait(self, pending: PendingReplay) -> bool:
        lane = pending.lane
        wait = self._waits.get(lane)
        if wait is not None and wait.replay.id == pending.id:
            self._found_waits.add(lane)
        # Ignore a delay whose replay wasn't seen in this round: it was discarded, or another process finished it.
        is_behind_wait = wait is not None and wait.replay.id <= pending.id and lane in self._found_waits
        return is_behind_wait or lane in self._busy_channels
