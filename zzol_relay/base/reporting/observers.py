"""Dispatch telemetry events to observers, and count them for ``relay.counters``."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from zzol_relay.base import telemetry
from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.interruptions import is_interruption
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.observer")

AGE_BOUNDS = (
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0,
    600.0,
)  # fmt: skip
"""Histogram bounds, in seconds, for record-to-publish latency, which ranges from 1-2 ms to minutes in an outage."""


class Observers:
    """Dispatches each telemetry event to every observer. ``errors`` counts the exceptions that observers raise."""

    def __init__(self, observers: Iterable[telemetry.Observer] = ()) -> None:
        self._observers = tuple(observers)
        self.errors = 0
        for observer in self._observers:
            refuse_async(observer=observer)

    def add(self, observer: telemetry.Observer) -> None:
        refuse_async(observer=observer)
        self._observers = (*self._observers, observer)

    def remove(self, observer: telemetry.Observer) -> None:
        self._observers = tuple(kept for kept in self._observers if kept != observer)

    def __call__(self, event: telemetry.TelemetryEvent) -> None:
        for observer in self._observers:
            try:
                observer(event)
            except BaseException as error:
                # Observers are synchronous, so a CancelledError can't be a real cancellation. Compare by name because
                # this module must not import asyncio.
                is_stray_cancellation = type(error).__name__ == "CancelledError"
                # Let interruptions propagate, because some observers run on the application's thread after a commit.
                if is_interruption(error) and not is_stray_cancellation:
                    raise
                self.errors += 1
                _log.exception("an observer raised an exception", extra={"telemetry_event": type(event).__name__})


class Counters:
    """Counts telemetry events since the process began."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, int] = {}
        self._ages: dict[str, list[int]] = {}
        self._age_seconds = 0.0
        self._direct_totals: deque[tuple[float, int]] = deque(maxlen=62)

    def __call__(self, event: telemetry.TelemetryEvent) -> None:
        count = _COUNTS.get(type(event))
        if count is None:
            return
        with self._lock:
            for name, number in count(event):
                self._counts[name] = self._counts.get(name, 0) + number
            if type(event) is telemetry.Published:
                ages = self._ages.setdefault(event.path, [0] * (len(AGE_BOUNDS) + 1))
                for age in event.ages:
                    ages[bisect_left(AGE_BOUNDS, age)] += 1
                    self._age_seconds += age

    def counts(self) -> dict[str, int]:
        with self._lock:
            return dict(self._counts)

    def publish_ages(self) -> tuple[dict[str, list[int]], float]:
        """Return a latency histogram per publishing path (see ``Histogram``), and the sum of all latencies."""
        with self._lock:
            return {path: list(counts) for path, counts in self._ages.items()}, self._age_seconds

    def direct_totals(self) -> list[tuple[int, int]]:
        """Return the last hour's running totals of direct events as ``(seconds ago, total)`` pairs, oldest first.

        Call this regularly, because it also takes the samples, at most once a minute. The list is empty if no direct
        event has been published.
        """
        with self._lock:
            now, total, samples = time.monotonic(), self._counts.get("direct_published", 0), self._direct_totals
            if not samples or now - samples[-1][0] >= 60.0:
                samples.append((now, total))
            return [(round(now - at), count) for at, count in (*samples, (now, total))] if total else []


# Use a lookup table, because checking each event against every type in turn would add about 1% to each commit.
_COUNTS: dict[type, Callable[[Any], tuple[tuple[str, int], ...]]] = {
    telemetry.Recorded: lambda event: (("recorded", len(event.event_ids)),),
    telemetry.Published: lambda event: ((f"published_{event.path}", len(event.event_ids)),),
    telemetry.DuplicatesSuppressed: lambda event: (("duplicates_suppressed", len(event.event_ids)),),
    telemetry.Deferred: lambda event: ((f"deferred_{event.path}", len(event.event_ids)),),
    telemetry.Settled: lambda event: (("settled", len(event.event_ids)),),
    telemetry.Claimed: lambda event: (("claimed", len(event.event_ids)), ("retried", event.retries)),
    telemetry.PublishFailed: lambda event: (("failed", 1),),
    telemetry.DeadLettered: lambda event: (("failed", 1), ("dead_lettered", 1)),
    telemetry.ClaimLost: lambda event: (("claims_lost", event.count),),
    telemetry.Recovered: lambda event: (("recovered", event.count),),
    telemetry.Restored: lambda event: (("restored", len(event.event_ids)),),
    telemetry.CleanedUp: lambda event: (("cleaned_up", event.count),),
    telemetry.DirectPublished: lambda event: (("direct_published", event.count),),
    telemetry.DirectFailed: lambda event: (("direct_failed", event.count),),
    telemetry.ConsumerHandled: lambda event: (("consumed", event.applied), ("consumer_duplicates", event.duplicates)),
    telemetry.ConsumerFailed: lambda event: (("consumer_failed", 1),),
    telemetry.ConsumerDeadLettered: lambda event: (("consumer_failed", 1), ("consumer_dead_lettered", 1)),
    telemetry.DataLossDetected: lambda event: (("data_losses", 1),),
    telemetry.DeadlockRetried: lambda event: (("deadlock_retries", 1),),
    telemetry.LoopFailed: lambda event: (("loop_failures", 1),),
}
