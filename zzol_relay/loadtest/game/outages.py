"""Track a player's longest gap between events and its longest disconnection. This module does no I/O."""

from __future__ import annotations

import dataclasses
import math

from zzol_relay.loadtest.error_rate import LossCounter

SILENCE = "silence"
"""``Meter`` key for each player's longest time without an event or a message."""
LONG_DISCONNECTION = "long disconnection"
"""``Meter`` key for each player's longest disconnection, if it lasted at least ``LONG_DISCONNECTION_SECONDS``."""
LONG_DISCONNECTION_SECONDS = 5.0
"""Chosen to exceed two maximum reconnect backoffs."""


class Stopwatch:
    """Tracks the longest interval between a ``start`` and the next ``stop``."""

    def __init__(self) -> None:
        self._started_at = math.inf
        self._measured_from = math.inf
        self._longest = 0.0

    def measure_from(self, moment: float) -> None:
        """Ignore any time before ``moment``."""
        self._measured_from = moment

    def start(self, now: float) -> None:
        """Start an interval, unless one is already running."""
        self._started_at = min(self._started_at, now)

    def stop(self, now: float) -> None:
        self._longest = self.longest(now)
        self._started_at = math.inf

    def longest(self, now: float) -> float:
        """Return the longest interval in seconds, including one that is still running."""
        return max(self._longest, now - max(self._started_at, self._measured_from))


@dataclasses.dataclass(slots=True)
class Outages:
    """One player's stopwatches, shared by its successive connections."""

    silence: Stopwatch = dataclasses.field(default_factory=Stopwatch)
    disconnection: Stopwatch = dataclasses.field(default_factory=Stopwatch)
    """Runs from losing the main channel, or starting to connect, until the player is subscribed to that channel."""
    losses: LossCounter = dataclasses.field(default_factory=LossCounter)

    def measure_from(self, moment: float) -> None:
        self.silence.measure_from(moment)
        self.silence.start(moment)
        self.disconnection.measure_from(moment)

    def on_event(self, now: float) -> None:
        self.silence.stop(now)
        self.silence.start(now)
