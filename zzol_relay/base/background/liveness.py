"""Knows when each loop of the process last made progress."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from zzol_relay.base import telemetry


class LivenessTracker:
    """An observer that remembers when each loop last made progress.

    A finished iteration is progress, even if it failed, and so is a step of a long one. ``allowances`` maps each loop
    to its maximum seconds without progress. ``clock`` is monotonic, in seconds.
    """

    def __init__(self, allowances: Mapping[str, float], clock: Callable[[], float] = time.monotonic) -> None:
        self.allowances = dict(allowances)
        self._clock = clock
        self._progress: dict[str, float] = {}
        self._lock = threading.Lock()
        self._runs: dict[str, int] = {}

    def start(self) -> None:
        """Start the clock of all loops."""
        now = self._clock()
        for loop in self.allowances:
            self._progress.setdefault(loop, now)

    def expect(self, loops: Iterable[str], allowance: float) -> None:
        """Supervise more loops, starting now."""
        with self._lock:
            for loop in loops:
                self._progress[loop] = self._clock()
                self.allowances[loop] = allowance

    def forget(self, loops: Iterable[str]) -> None:
        """Stop supervising loops that have ended."""
        with self._lock:
            for loop in loops:
                self.allowances.pop(loop, None)

    @contextmanager
    def watching(self, loop: str, allowance: float) -> Iterator[None]:
        """Supervise ``loop`` only within this block, because it sleeps for hours between its runs."""
        with self._lock:
            self._runs[loop] = self._runs.get(loop, 0) + 1
            self._progress[loop] = self._clock()
            self.allowances[loop] = allowance
        try:
            yield
        finally:
            with self._lock:
                self._runs[loop] -= 1
                if not self._runs[loop]:
                    del self.allowances[loop]

    def __call__(self, event: telemetry.TelemetryEvent) -> None:
        loops = _PROGRESS.get(type(event))
        if loops is not None:
            for loop in loops(event):
                if loop in self.allowances:
                    self._progress[loop] = self._clock()

    def ages(self) -> dict[str, float]:
        """Seconds since each supervised loop last made progress."""
        now = self._clock()
        return {loop: now - self._progress.get(loop, now) for loop in list(self.allowances) if loop in self._progress}


def _loop(event: Any) -> tuple[str, ...]:
    return (event.loop,)


def _poller(event: Any) -> tuple[str, ...]:
    # The after-commit path reports its own progress.
    return ("poller",) if getattr(event, "path", "poller") == "poller" else ()


_PROGRESS: dict[type, Callable[[Any], tuple[str, ...]]] = {
    telemetry.LoopSucceeded: _loop,
    telemetry.LoopFailed: _loop,
    # An iteration of the poller that drains a backlog lasts as long as there is work.
    **dict.fromkeys(
        (telemetry.Claimed, telemetry.PublishFailed, telemetry.Settled, telemetry.Deferred, telemetry.ClaimLost),
        _poller,
    ),
    telemetry.ScheduledRecorded: lambda event: ("scheduled",),
    telemetry.Recovered: lambda event: ("recovery",),
    # "cleanup" is the cleanup itself, which either the daily or the overdue run has started.
    telemetry.CleanedUp: lambda event: ("overdue-cleanup", "cleanup"),
}
