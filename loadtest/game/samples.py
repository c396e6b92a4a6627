"""The players' measurements: timestamped latency samples, and error counts by kind."""

from __future__ import annotations

import dataclasses
from array import array
from collections import Counter
from collections.abc import Collection, Mapping

from loadtest.harness.measuring import percentile

__all__ = ["COMMIT", "CREATE", "INPUT", "JOIN", "MOVE", "VIEW", "WAYS", "WAY_MEANINGS", "Samples", "Summary"]

CREATE = "create"
JOIN = "join"
INPUT = "input"
MOVE = "move"
VIEW = "view"
COMMIT = "commit"
WAYS = {
    COMMIT: "recorded event",
    INPUT: "player input",
    CREATE: "create a room",
    JOIN: "join a room",
    MOVE: "tap",
    VIEW: "race positions",
}
"""The delivery paths ("ways") whose latency is measured, with their names in tables and charts."""
WAY_MEANINGS = {
    COMMIT: "from the outbox insert until each player in the room receives the event",
    INPUT: "from sending 'ready', a card or an emote until each player in the room receives it",
    CREATE: "from the request until the player is in the new room",
    JOIN: "from the request until the player is in the room",
    MOVE: "from sending a tap until the server confirms that Redis has stored it",
    VIEW: "from the server's timestamp until a player receives the positions",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Summary:
    """Statistics for ``count`` latency samples. The percentiles and ``max`` are in milliseconds."""

    count: int
    per_s: float
    p50: float
    p95: float
    p99: float
    max: float


@dataclasses.dataclass(slots=True)
class Samples:
    """Latency samples by path. ``at`` holds the send times (Unix seconds), and ``took`` the latencies (ms)."""

    at: dict[str, array[float]] = dataclasses.field(default_factory=dict)
    took: dict[str, array[float]] = dataclasses.field(default_factory=dict)
    errors: Counter[str] = dataclasses.field(default_factory=Counter)
    error_times: list[float] = dataclasses.field(default_factory=list)
    frames: int = 0

    def add(self, way: str, at: float, took: float) -> None:
        """Add a latency."""
        if way not in self.at:
            self.at[way], self.took[way] = array("d"), array("d")
        self.at[way].append(at)
        self.took[way].append(took)

    def fail(self, kind: str, at: float) -> None:
        """Add an error."""
        self.errors[kind] += 1
        self.error_times.append(at)

    def remove(self, way: str) -> None:
        """Discard the samples for one path."""
        self.at.pop(way, None)
        self.took.pop(way, None)

    def merge(self, other: Samples) -> None:
        """Add the samples and counts from ``other`` to this object."""
        for way in other.at:
            self.at.setdefault(way, array("d")).extend(other.at[way])
            self.took.setdefault(way, array("d")).extend(other.took[way])
        self.errors += other.errors
        self.error_times += other.error_times
        self.frames += other.frames

    def by_second(self, way: str, began: float, seconds: int) -> list[list[float]]:
        """Group a path's latencies into one-second buckets, starting at ``began`` (Unix seconds)."""
        found: list[list[float]] = [[] for _ in range(seconds)]
        for at, took in zip(self.at.get(way, ()), self.took.get(way, ()), strict=True):
            if 0 <= at - began < seconds:
                found[int(at - began)].append(took)
        return found

    def errors_by_second(self, began: float, seconds: int) -> list[int]:
        """Count the errors in one-second buckets, starting at ``began`` (Unix seconds)."""
        counts = Counter(int(at - began) for at in self.error_times if at >= began)
        return [counts[second] for second in range(seconds)]

    def summarize(self, seconds: float, without: Collection[tuple[float, float]] = ()) -> Mapping[str, Summary]:
        """Summarize each path that has samples, excluding the (start, end) periods in ``without``."""
        found = {}
        for way in WAYS:
            pairs = zip(self.at.get(way, ()), self.took.get(way, ()), strict=True)
            took = sorted(took for at, took in pairs if not any(begin <= at <= end for begin, end in without))
            if took:
                p50, p95, p99 = (percentile(took, share) for share in (0.5, 0.95, 0.99))
                found[way] = Summary(len(took), len(took) / seconds, p50, p95, p99, took[-1])
        return found
