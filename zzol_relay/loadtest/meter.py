"""Counters and latency histograms that can be merged, and whose size doesn't grow with the number of messages."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict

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
