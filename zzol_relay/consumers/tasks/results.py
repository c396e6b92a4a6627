"""Remember the results of calls that have succeeded but aren't recorded, and stop making more of them.

If ``on_success`` fails for every event, each further call would hold another result in memory, and be repeated after a
restart. After many such failures in a row, calls therefore slow to a trickle, until one of them is recorded.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from zzol_relay.base.errors import GiveUp
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.consumers.redis.group import Received

_MIN_PRUNED_RESULTS = 1000
_MAX_FAILURES_IN_A_ROW = 50
"""Counts events, not attempts, so a few that always fail never reach it."""
_TRIAL_INTERVAL_SECONDS = 2.0
_REPORT_SECONDS = 10.0


class Remembered(NamedTuple):
    received: Received
    value: Any
    error: Exception | None = None
    """Set instead of ``value`` if the call has failed for good, but its rejection or dead letter isn't stored yet."""

    def is_attempt_of(self, received: Received) -> bool:
        """Return False for a copy of the event, and for an operator's later replay of it."""
        own = self.received
        is_same_entry = (own.id, own.is_replay) == (received.id, received.is_replay)
        return is_same_entry and (not own.is_replay or own.deliveries == received.deliveries)


class UnrecordedResults:
    """One task's results. ``holds(shard, entry_id)`` returns whether this process still has an entry."""

    def __init__(self, holds: Callable[[str, str], bool]) -> None:
        self.has_refused = asyncio.Event()
        """Set when ``admits`` refuses an entry."""
        self._holds = holds
        self._results: dict[str, Remembered] = {}
        self._prune_at = _MIN_PRUNED_RESULTS
        self._failures_in_a_row = 0
        self._next_trials = {False: 0.0, True: 0.0}
        """By ``is_replay``. With a shared trial, old letters that always fail could keep all new events waiting."""
        self._refused_at = -math.inf

    @property
    def throttling_failures(self) -> int:
        """The number of failures in a row if they have recently kept a call waiting, otherwise 0. Thread-safe."""
        failures = self._failures_in_a_row
        is_recent = time.monotonic() - self._refused_at < _REPORT_SECONDS
        return failures if failures >= _MAX_FAILURES_IN_A_ROW and is_recent else 0

    def get(self, received: Received) -> Remembered | None:
        return self._results.get(received.event_id) if self._results else None

    def admits(self, received: Received) -> bool:
        """Return whether the entry may run now. One whose call has already ended always may."""
        if self._failures_in_a_row < _MAX_FAILURES_IN_A_ROW:
            return True
        now = time.monotonic()
        if now >= self._next_trials[received.is_replay] or self.get(received) is not None:
            return True
        self._refused_at = now
        self.has_refused.set()
        return False

    def call_begins(self, received: Received) -> None:
        if self._failures_in_a_row:
            self._next_trials[received.is_replay] = time.monotonic() + _TRIAL_INTERVAL_SECONDS

    def call_failed(self, received: Received) -> None:
        """Let another event have the trial, or events whose calls always fail could take them all."""
        self._next_trials[received.is_replay] = 0.0

    def recorded(self) -> None:
        self._failures_in_a_row = 0

    def remember(self, received: Received, value: Any) -> None:
        if self.get(received) is None:
            self._failures_in_a_row += 1
        self._add(Remembered(received, value))

    def remember_error(self, received: Received, error: Exception) -> None:
        """Keep the error of a call that has used its attempt, so that the next try only stores the outcome."""
        # GiveUp is asked for again, because another process may pay meanwhile.
        if not isinstance(error, GiveUp | RetryLater):
            self._add(Remembered(received, None, error))

    def _add(self, remembered: Remembered) -> None:
        if len(self._results) >= self._prune_at:
            # Forget the events that another process has taken over.
            self._results = {
                event_id: kept
                for event_id, kept in self._results.items()
                if self._holds(kept.received.key, kept.received.id)
            }
            self._prune_at = max(_MIN_PRUNED_RESULTS, 2 * len(self._results))
        self._results[remembered.received.event_id] = remembered

    def forget(self, received: Received) -> None:
        if self._results:
            self._results.pop(received.event_id, None)
