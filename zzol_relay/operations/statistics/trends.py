"""Deployment-wide rates and latencies, computed from the counters in process heartbeats.

In this module, an event's *age* is its commit-to-publish latency.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.reporting.observers import AGE_BOUNDS

PATHS = {"after_commit": "published_after_commit", "poller": "published_poller", "direct": "direct_published"}
"""Maps each publish path to the name of its counter."""
COUNTS = (
    "retried",
    "recovered",
    "duplicates_suppressed",
    "failed",
    "consumer_failed",
    "claims_lost",
    "restored",
)
"""The counters that the dashboard shows."""

_WINDOW_SECONDS = 60.0
_MAX_HEARTBEATS_PER_PROCESS = 32


class _Heartbeat(NamedTuple):
    at: float
    counters: Mapping[str, Any]
    ages: Mapping[str, Sequence[int]]
    age_seconds: float


class Trends:
    """Keeps about a minute of heartbeat history. Call ``feed`` periodically with each process's latest heartbeat.

    Rates come from the counter increases between a process's heartbeats, so they lag by up to one heartbeat interval.
    """

    def __init__(self, heartbeat_interval: float = 5.0) -> None:
        self._interval = heartbeat_interval
        self._fed = float("-inf")
        self._heartbeats: dict[tuple[str, str], deque[_Heartbeat]] = {}

    def feed(self, now: float, instances: Iterable[Instance]) -> None:
        """Record the latest heartbeats, and forget missing or silent processes. ``now`` is a monotonic timestamp."""
        if now - self._fed > _WINDOW_SECONDS:
            # Start over after a long gap. Otherwise, the whole increase would be attributed to the last minute.
            self._heartbeats.clear()
        self._fed = now
        present = set()
        for instance in [each for each in instances if not each.is_silent(self._interval)]:
            key = (instance.name, str(instance.started_at))
            present.add(key)
            history = self._heartbeats.setdefault(key, deque(maxlen=_MAX_HEARTBEATS_PER_PROCESS))
            reported = instance.heartbeat
            newest = _Heartbeat(now - instance.beat_age, instance.counters, reported.ages, reported.age_seconds)
            # Skip a heartbeat that was already recorded. Its computed time varies slightly between reads.
            if not history or newest.at - history[-1].at > 0.2:
                history.append(newest)
            while len(history) > 2 and history[1].at < now - _WINDOW_SECONDS:
                history.popleft()
        self._heartbeats = {key: history for key, history in self._heartbeats.items() if key in present}

    @property
    def has_rates(self) -> bool:
        """Whether rates are available, which requires two heartbeats from at least one process."""
        return any(len(history) > 1 for history in self._heartbeats.values())

    def rates(self) -> dict[str, float]:
        """Return the events published per second on each path, based on each process's last two heartbeats."""
        rates = dict.fromkeys(PATHS, 0.0)
        for history in self._heartbeats.values():
            if len(history) > 1:
                for path, counter in PATHS.items():
                    rates[path] += _growth(history[-2], history[-1], counter) / (history[-1].at - history[-2].at)
        return rates

    def counts(self) -> dict[str, tuple[int, int]]:
        """Return (total, increase in about the last minute) for each of ``COUNTS``, summed over running processes."""
        found = {}
        for name in COUNTS:
            total = sum(_count(history[-1], name) for history in self._heartbeats.values())
            found[name] = total, sum(_growth(history[0], history[-1], name) for history in self._heartbeats.values())
        return found

    def ages(self) -> list[int]:
        """Return a histogram of publish latencies for about the last minute, with buckets defined by ``AGE_BOUNDS``."""
        total = [0] * (len(AGE_BOUNDS) + 1)
        for history in self._heartbeats.values():
            for path in ("after_commit", "poller"):
                first = history[0].ages.get(path, ())
                last = history[-1].ages.get(path, ())
                if len(history) > 1 and len(last) == len(total):
                    if len(first) != len(total):
                        first = [0] * len(total)
                    total = [so_far + max(0, a - b) for so_far, a, b in zip(total, last, first, strict=True)]
        return total

    def ages_since_start(self) -> list[int]:
        """Like ``ages``, but cover the time since each running process started. This needs only one heartbeat."""
        total = [0] * (len(AGE_BOUNDS) + 1)
        for history in self._heartbeats.values():
            for path in ("after_commit", "poller"):
                counts = history[-1].ages.get(path, ())
                if len(counts) == len(total):
                    total = [so_far + count for so_far, count in zip(total, counts, strict=True)]
        return total

    def age_seconds(self, *, since_start: bool) -> float:
        """Return the sum of the latencies in ``ages`` or ``ages_since_start``. Release 1.11 contributes nothing."""
        return sum(
            history[-1].age_seconds - (0.0 if since_start else history[0].age_seconds)
            for history in self._heartbeats.values()
        )


def quantile(counts: Sequence[int], fraction: float, seconds: float) -> float | None:
    """Estimate a quantile of a histogram whose values add up to ``seconds``, or return None if it is empty.

    The result is interpolated within its bucket, but never exceeds the largest value. Values above the last bound are
    treated as equal to that bound.
    """
    total = sum(counts)
    if not total:
        return None
    wanted = fraction * total
    seen = 0
    lower = 0.0
    for count, upper in zip(counts, (*AGE_BOUNDS, AGE_BOUNDS[-1]), strict=True):
        if seen + count >= wanted and count:
            return min(lower + (upper - lower) * (wanted - seen) / count, _surely_reached(counts, seconds))
        seen += count
        lower = upper
    return AGE_BOUNDS[-1]


def _surely_reached(counts: Sequence[int], seconds: float) -> float:
    """Return a lower bound for the largest value: the top bucket's mean, if all other values were at their limits."""
    top = max(index for index, count in enumerate(counts) if count)
    others = sum(count * upper for count, upper in zip(counts[:top], AGE_BOUNDS, strict=False))
    return max((0.0, *AGE_BOUNDS)[top], (seconds - others) / counts[top])


def _growth(before: _Heartbeat, after: _Heartbeat, name: str) -> int:
    return max(0, _count(after, name) - _count(before, name))


def _count(heartbeat: _Heartbeat, name: str) -> int:
    found = heartbeat.counters.get(name, 0)
    # Other releases may report a non-integer value under this name.
    return found if isinstance(found, int) else 0
