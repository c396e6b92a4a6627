"""The last hour of a deployment, minute by minute, from the outbox's rows and the processes' heartbeats."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Sequence

from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.operations.sql.last_hour import MINUTES, HourRows, WaitSpan

Minutes = Sequence[float | None]
"""A value for each minute of an hour, the last minute first. None where it is unknown."""

_UNKNOWN = (None,) * MINUTES
_MIN_WAIT_SECONDS = 1.0
"""Every event waits briefly. Only a longer wait than this counts as backlog."""


@dataclasses.dataclass(frozen=True, slots=True)
class LastHour:
    """Time series of the last hour.

    ``waiting`` is the peak number of events that waited for Redis at once, and ``longest_wait`` is in seconds.
    ``published`` is in events per second, with direct ones. ``dead_letters`` are new ones, of the outbox and of
    consumers.
    """

    waiting: Minutes = _UNKNOWN
    longest_wait: Minutes = _UNKNOWN
    published: Minutes = _UNKNOWN
    dead_letters: Minutes = _UNKNOWN
    is_estimate: bool = False

    def later(self, seconds: float) -> LastHour:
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

    ``kept`` is the age in seconds beyond which the cleanup has deleted rows. None if it has never run.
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
    # At the end of a minute, the events that stopped waiting in a later one had waited for a part of their time.
    still_waiting = itertools.accumulate(oldest, max, initial=0.0)
    return [max(longest[minute], next(still_waiting) - minute * 60) for minute in range(MINUTES)]


def _direct_events(instances: Iterable[Instance]) -> list[float]:
    """Count direct events per minute.

    Direct events have no rows, so each process reports its count of about each minute.
    """
    counts = [0.0] * MINUTES
    for instance in instances:
        for (began, before), (ended, after) in itertools.pairwise(instance.heartbeat.direct_totals):
            # In seconds ago. Of 100 events from 90 to 40 seconds ago, 60 count for minute 1, and 40 for minute 0.
            start = max(began, ended + 1) + instance.beat_age
            end = ended + instance.beat_age
            for minute in range(max(0, int(end // 60)), min(MINUTES, int(start // 60) + 1)):
                overlap = min(start, minute * 60 + 60) - max(end, minute * 60)
                counts[minute] += max(0, after - before) * overlap / (start - end)
    return counts
