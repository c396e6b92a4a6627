"""A player's longest time without an event, and without its channel. It does no I/O."""

from __future__ import annotations

import dataclasses
import math

SILENCE = "silence"
"""In a ``Meter``, each player's longest time without an event or a message."""
LONG_DISCONNECTION = "long disconnection"
"""In a ``Meter``, each player's longest disconnection, if that took ``LONG_DISCONNECTION_SECONDS`` or more."""
LONG_DISCONNECTION_SECONDS = 5.0
"""More than two reconnect backoffs."""


class Stopwatch:
    """Keeps the longest of the intervals from a ``start`` to the next ``stop``."""

    def __init__(self) -> None:
        self._started_at = math.inf
        self._measured_from = math.inf
        self._longest = 0.0

    def measure_from(self, moment: float) -> None:
        """Only the time after this counts."""
        self._measured_from = moment

    def start(self, now: float) -> None:
        """Does nothing if it runs already."""
        self._started_at = min(self._started_at, now)

    def stop(self, now: float) -> None:
        self._longest = self.longest(now)
        self._started_at = math.inf

    def longest(self, now: float) -> float:
        """In seconds. An interval that is still open counts too."""
        return max(self._longest, now - max(self._started_at, self._measured_from))


@dataclasses.dataclass(slots=True)
class Outages:
    """One instance per player, for all its connections."""

    silence: Stopwatch = dataclasses.field(default_factory=Stopwatch)
    disconnection: Stopwatch = dataclasses.field(default_factory=Stopwatch)
    """Runs from the loss of the entered channel, or from an attempt to connect, until the player is in that channel."""

    def measure_from(self, moment: float) -> None:
        self.silence.measure_from(moment)
        self.silence.start(moment)
        self.disconnection.measure_from(moment)

    def on_event(self, now: float) -> None:
        self.silence.stop(now)
        self.silence.start(now)
