"""Computes per-minute statistics for the last hour from outbox rows and process heartbeats."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Sequence

from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.operations.sql.last_hour import MINUTES, HourRows, WaitSpan

Minutes = Sequence[float | None]
"""One value per minute for an hour, newest first. Unknown values are None."""

_UNKNOWN = (None,) * MINUTES
_MIN_WAIT_SECONDS = 1.0
"""Every event waits briefly, so an event counts toward the backlog only after it has waited this long."""


@dataclasses.dataclass(frozen=True, slots=True)
class LastHour:
    """Time series for the last hour.

    Attributes:
        waiting: The peak number of events waiting to be published.
        longest_wait: The longest wait, in seconds.
        published: Events published per second, including direct events.
        dead_letters: New dead letters, from both the outbox and consumers.
        is_estimate: Whether the figures were extrapolated from a sample of the rows.
    """

    waiting: Minutes = _UNKNOWN
    longest_wait: Minutes = _UNKNOWN
    published: Minutes = _UNKNOWN
    dead_letters: Minutes = _UNKNOWN
    is_estimate: bool = False

    def shifted(self, seconds: float) -> LastHour:
        """Shift the series forward by ``seconds``. The new minutes are unknown."""
        gap = _UNKNOWN[: int(seconds // 60)]
        series = self.waiting, self.longest_wait, self.published, self.dead_letters
        waiting, longest_wait, published, dead_letters = ((*gap, *each)[:MINUTES] for each in series)
        return LastHour(
            waiting=waiting,
            longest_wait=longest_wait,
            published=published,
            dead_letters=dead_letters,
            is_estimate=self.is_estimate,
        )


def last_hour(rows: HourRows, instances: Iterable[Instance], kept: float | None) -> LastHour:
    """Compute the time series.

    The cleanup has deleted rows more than ``kept`` seconds old, so earlier minutes are unknown. ``kept`` is None if the
    cleanup has never run.
    """
    published = _direct_events(instances)
    for each in rows.spans:
        if each.published:
            published[int(each.ended // 60)] += each.weight
    known = MINUTES if kept is None else max(0, int(kept // 60))
    waiting, longest_wait, rates = (
        (*values[:known], *_UNKNOWN[known:])
        for values in (_waiting(rows.spans), _longest_wait(rows.spans), [count / 60 for count in published])
    )
    return LastHour(
        waiting=waiting,
        longest_wait=longest_wait,
        published=rates,
        dead_letters=rows.dead_letters,
        is_estimate=rows.is_estimate,
    )


def _waiting(spans: Iterable[WaitSpan]) -> list[float]:
    changes = []
    for recorded, ended, _, weight in spans:
        if recorded is not None and recorded - _MIN_WAIT_SECONDS > ended:
            changes += [(recorded - _MIN_WAIT_SECONDS, weight), (ended, -weight)]
    changes.sort()
    peak = [0.0] * MINUTES
    waiting = 0
    for minute in reversed(range(MINUTES)):
        peak[minute] = waiting
        while changes and changes[-1][0] >= minute * 60:
            waiting += changes.pop()[1]
            peak[minute] = max(peak[minute], waiting)
    return peak


def _longest_wait(spans: Iterable[WaitSpan]) -> list[float]:
    longest = [0.0] * MINUTES
    oldest = [0.0] * MINUTES
    for recorded, ended, _, _ in spans:
        if recorded is not None:
            minute = int(ended // 60)
            longest[minute] = max(longest[minute], recorded - ended)
            oldest[minute] = max(oldest[minute], recorded)
    # Also consider events that were still waiting at the end of each minute, counting their wait up to that point.
    still_waiting = itertools.accumulate(oldest, max, initial=0.0)
    return [max(longest[minute], next(still_waiting) - minute * 60) for minute in range(MINUTES)]


def _direct_events(instances: Iterable[Instance]) -> list[float]:
    """Count direct events per minute.

    Direct events have no outbox rows, so this uses the running totals that each process records about once a minute.
    """
    counts = [0.0] * MINUTES
    for instance in instances:
        for (began, before), (ended, after) in itertools.pairwise(instance.heartbeat.direct_totals):
            # Times are in seconds ago. Spread each interval's events over the minutes it overlaps: of 100 events
            # between 90 and 40 seconds ago, 60 go to minute 1 and 40 to minute 0.
            start = max(began, ended + 1) + instance.beat_age
            end = ended + instance.beat_age
            for minute in range(max(0, int(end // 60)), min(MINUTES, int(start // 60) + 1)):
                overlap = min(start, minute * 60 + 60) - max(end, minute * 60)
                counts[minute] += max(0, after - before) * overlap / (start - end)
    return counts
