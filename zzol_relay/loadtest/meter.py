"""Counters and latency histograms that can be merged, and whose size doesn't grow with the number of messages."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Iterator

_BUCKETS_PER_LOG_UNIT = 100
"""Histogram buckets per factor of e, which makes latencies accurate to half a percent."""
_MAX_ERROR_TEXTS = 100
"""Maximum number of distinct error messages. Any more are grouped as "other errors"."""


class Latencies(Counter[int]):
    """A latency histogram with logarithmic buckets."""

    def add(self, seconds: float) -> None:
        self[round(_BUCKETS_PER_LOG_UNIT * math.log(max(seconds * 1000, 0.001)))] += 1

    def percentile(self, fraction: float) -> float:
        """Return the latency in milliseconds at the quantile ``fraction`` (0 to 1). Requires at least one sample."""
        left = min(self.total() - 1, int(self.total() * fraction))
        for step in sorted(self):
            left -= self[step]
            if left < 0:
                return math.exp(step / _BUCKETS_PER_LOG_UNIT)
        raise ValueError("there are no samples")


@dataclasses.dataclass(slots=True)
class Meter:
    """The counters, latency histograms and errors of one interval."""

    counts: Counter[str] = dataclasses.field(default_factory=Counter)
    took: defaultdict[str, Latencies] = dataclasses.field(default_factory=lambda: defaultdict(Latencies))
    errors: Counter[str] = dataclasses.field(default_factory=Counter)
    """Counts of each error message, including refusals."""
    refusals: Counter[str] = dataclasses.field(default_factory=Counter)
    """The part of ``errors`` that the game refused under its rules."""
    load_began: float | None = None
    """The load's start in ``time.monotonic()`` time, which ``by_start`` needs."""
    splits_latencies: bool = True
    """Whether ``by_start`` has latencies too. They cost CPU for each delivery, and only stages need them."""
    by_start: defaultdict[int, Meter] = dataclasses.field(default_factory=lambda: defaultdict(Meter))
    """A copy of the operations' outcomes and latencies, by the second of the load in which each operation began."""

    def count_outcome(self, name: str, began: float, count: int = 1) -> None:
        """Count the outcome of an operation that began at this time."""
        self.counts[name] += count
        if second := self._second_of(began):
            second.counts[name] += count

    def record_latency(self, metric: str, began: float, ended: float) -> None:
        seconds = ended - began
        self.took[metric].add(seconds)
        if self.splits_latencies and (second := self._second_of(began)):
            second.took[metric].add(seconds)

    def _second_of(self, began: float) -> Meter | None:
        if self.load_began is None:
            return None
        return self.by_start[max(0, int(began - self.load_began))]

    def split_by_start(self, second: int) -> Iterator[tuple[int, Meter]]:
        """Yield the measurements with the second in which they began. Those without a start belong to ``second``."""
        rest = Meter()
        rest.add(self)
        for start, part in self.by_start.items():
            rest.counts -= part.counts
            for metric, latencies in part.took.items():
                rest.took[metric] -= latencies
            yield start, part
        yield second, rest

    def record_error(self, text: str, count: int = 1, *, is_refusal: bool = False) -> None:
        # The text may come from the server. Control characters must not reach the terminal.
        text = "".join(char if char.isprintable() else " " for char in text[:200])
        if text not in self.errors and len(self.errors) >= _MAX_ERROR_TEXTS:
            text = "other errors"
        self.errors[text] += count
        if is_refusal:
            self.refusals[text] += count

    def add(self, other: Meter) -> None:
        self.counts.update(other.counts)
        for metric, latencies in other.took.items():
            self.took[metric].update(latencies)
        for text, count in other.errors.items():
            refused = other.refusals[text]
            if refused:
                self.record_error(text, refused, is_refusal=True)
            self.record_error(text, count - refused)

    def take(self) -> Meter:
        """Return the measurements so far, and reset the meter."""
        taken, new = Meter(self.counts, self.took, self.errors, self.refusals), Meter()
        self.counts, self.took, self.errors = new.counts, new.took, new.errors
        self.refusals = new.refusals
        taken.by_start = self.by_start
        self.by_start = new.by_start
        return taken

    @property
    def requests(self) -> int:
        """The number of player requests and transactions that have finished, successfully or not."""
        outcomes = ("acknowledged", "refused", "uncertain", "timed out", "committed", "rolled_back", "failed")
        return sum(self.counts[each] for each in outcomes)

    @property
    def error_percent(self) -> float | None:
        """Errors per 100 requests, or None if nothing was sent and no error occurred.

        The rate is capped at 100, because errors such as a lost connection can occur without a request. ``Player.send``
        calls don't count as requests, since their outcome is unknown. With only sends and no errors, the rate is 0.
        """
        errors = self.counts["errors"]
        total = max(errors, self.requests)
        if total:
            return 100 * errors / total
        return 0.0 if self.counts["sends"] else None

    def percentile(self, metric: str, fraction: float) -> float | None:
        """Return a latency percentile in milliseconds, or None if there are no samples."""
        latencies = self.took.get(metric)
        return round(latencies.percentile(fraction), 2) if latencies else None
