"""Summarize roughly the last minute of a consumer's activity for the heartbeat."""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple

from zzol_relay.base.deployment.sql.heartbeat import Activity
from zzol_relay.base.reporting.histogram import Histogram
from zzol_relay.base.telemetry import ConsumerDeadLettered, ConsumerFailed, ConsumerHandled, Observer, TelemetryEvent

_WINDOW_SECONDS = 60.0
_SNAPSHOT_INTERVAL_SECONDS = 1.0


class _Snapshot(NamedTuple):
    at: float
    handled: int
    failed: int
    buckets: list[int]
    handler_seconds: float


class ActivityWindow:
    """A sliding window over one consumer's counters and handler ``durations``. ``now`` is a monotonic time."""

    def __init__(self, durations: Histogram, observe: Observer, now: float) -> None:
        self._durations = durations
        self._observe = observe
        self.handled = 0
        """The number of events handled since the consumer was declared."""
        self._failed = 0
        self._lock = threading.Lock()
        self._snapshots = deque([self._snapshot(now)])

    def observe(self, event: TelemetryEvent) -> None:
        """Count a telemetry event and forward it to the observer. Call this on the consumer's event loop."""
        if isinstance(event, ConsumerHandled):
            self.handled += event.applied
        elif isinstance(event, ConsumerFailed | ConsumerDeadLettered):
            self._failed += 1
        self._observe(event)

    def report(self, now: float) -> Activity | None:
        """Return the activity in the current window, or None if the consumer was idle.

        Call this regularly, because the window starts at a snapshot taken by an earlier call. Thread-safe.
        """
        with self._lock:
            snapshots = self._snapshots
            last = self._snapshot(now)
            if now - snapshots[-1].at >= _SNAPSHOT_INTERVAL_SECONDS:
                snapshots.append(last)
            while len(snapshots) > 1 and snapshots[1].at <= now - _WINDOW_SECONDS:
                snapshots.popleft()
            first = snapshots[0]
        growth = (after - before for before, after in zip(first.buckets, last.buckets, strict=True))
        activity = Activity(
            window=round(now - first.at, 1),
            handled=last.handled - first.handled,
            failed=last.failed - first.failed,
            buckets=[(index, count) for index, count in enumerate(growth) if count],
            seconds=round(last.handler_seconds - first.handler_seconds, 5),
        )
        return activity if activity.handled or activity.failed or activity.buckets else None

    def _snapshot(self, now: float) -> _Snapshot:
        buckets, handler_seconds = self._durations.snapshot()
        return _Snapshot(now, self.handled, self._failed, buckets, handler_seconds)
