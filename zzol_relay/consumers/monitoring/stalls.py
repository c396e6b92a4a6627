"""Detects stalls: lanes (channels' queues) that wait although no handler has failed."""

from __future__ import annotations

import time
from collections.abc import Callable

from zzol_relay.base.deployment.sql.heartbeat import HeldChannels
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneResult
from zzol_relay.consumers.scheduling.lanes import channel_of

_MIN_BACKOFF_SECONDS = 0.02
_MAX_BACKOFF_SECONDS = 2.0
_REPORT_AFTER_SECONDS = 5.0
"""Shorter locks are normal: after a shard has moved, a handler of the previous process may still run briefly."""
_MAX_REPORTED_CHANNELS = 32
"""``status`` checks for each of them whether a replay holds it. Each process replays in one channel at a time."""


class HeldLanes:
    """The lanes whose checkpoint another transaction has locked.

    ``holds(shard, entry_id)`` tells whether this process still has an entry. Any thread may call ``report``.
    """

    def __init__(self, holds: Callable[[str, str], bool]) -> None:
        self._holds = holds
        self._since: dict[str, float] = {}
        self._first_entries: dict[str, tuple[str, str]] = {}

    def record(self, result: LaneResult) -> float:
        """Track whether the lane is locked, and return its backoff: the time locked so far, so it doubles."""
        lane = result.batch.lane
        if result.failure_kind is not FailureKind.HELD:
            self._forget(lane)
            return 0.0
        first = result.batch.entries[0]
        self._first_entries[lane] = first.key, first.id
        now = time.monotonic()
        held_for = now - self._since.setdefault(lane, now)
        return min(max(_MIN_BACKOFF_SECONDS, held_for), _MAX_BACKOFF_SECONDS)

    def forget_lost(self) -> None:
        """Forget the lanes that another process has taken over."""
        for lane in [lane for lane, entry in self._first_entries.items() if not self._holds(*entry)]:
            self._forget(lane)

    def report(self) -> HeldChannels | None:
        now = time.monotonic()
        notable = {
            lane: now - since for lane, since in self._since.copy().items() if now - since >= _REPORT_AFTER_SECONDS
        }
        if not notable:
            return None
        channels = sorted(set(map(channel_of, notable)))
        return HeldChannels(
            count=len(channels), examples=channels[:_MAX_REPORTED_CHANNELS], seconds=round(max(notable.values()), 1)
        )

    def _forget(self, lane: str) -> None:
        self._since.pop(lane, None)
        self._first_entries.pop(lane, None)


class Progress:
    """Measures how long all batches have hung, met an outage, or found their lane locked.

    A failed handler and a wait for an earlier event count as progress. Operators learn of those in other ways.
    """

    def __init__(self) -> None:
        self._since: float | None = None
        self._running = 0

    def begin(self) -> None:
        """A worker has taken a batch."""
        self._running += 1
        if self._since is None:
            self._since = time.monotonic()

    def end(self, *, has_progressed: bool) -> None:
        self._running -= 1
        if has_progressed:
            self._since = time.monotonic() if self._running else None

    def mark_idle(self) -> None:
        """No event waits for this process any more, the consumer is paused, or a replay has ended."""
        if not self._running:
            self._since = None

    def stalled_for(self) -> float:
        """Seconds without progress. Thread-safe."""
        since = self._since
        return 0.0 if since is None else time.monotonic() - since
