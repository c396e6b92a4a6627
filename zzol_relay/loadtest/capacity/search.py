"""Chooses the next step: double the rooms until a step fails, bisect the range, and repeat both of its ends.

If the first step fails, the range begins at zero, so the next step has half as many rooms.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MAX_STEPS = 20
_PRECISION = 0.15
"""The bisection ends when the range is at most this fraction of its lower end, or one room."""


class Trial(NamedTuple):
    """The outcome of one step: a whole load test with this many rooms."""

    rooms: int
    passed: bool


class Bounds(NamedTuple):
    """The search range.

    ``passing`` is 0 if no step has passed below the ``failing`` one, which is None if no step has failed.
    """

    passing: int
    failing: int | None


def bounds_of(trials: Sequence[Trial]) -> Bounds:
    """Compute the search range. Of several trials with the same number of rooms, the last one counts."""
    outcomes = dict(trials)
    failing = min((rooms for rooms, passed in outcomes.items() if not passed), default=None)
    passing = max((rooms for rooms in outcomes if failing is None or rooms < failing), default=0)
    return Bounds(passing, failing)


def next_rooms(trials: Sequence[Trial], *, first: int, maximum: int) -> int | None:
    """The number of rooms for the next step. None when the result is confirmed."""
    if not trials:
        return min(first, maximum)
    passing, failing = bounds_of(trials)
    if failing is None and passing < maximum:
        return min(2 * passing, maximum)
    if failing is not None:
        if failing - passing > max(1.0, _PRECISION * passing):
            return (passing + failing) // 2
        # A single failure may be an outlier, such as a pause of the machine. Failures of larger steps do not tell.
        if not _is_confirmed(trials, failing):
            return failing
    return passing if passing and not _is_confirmed(trials, passing) else None


def _is_confirmed(trials: Sequence[Trial], rooms: int) -> bool:
    """Whether the last two trials with this many rooms agree."""
    outcomes = [each.passed for each in trials if each.rooms == rooms]
    return len(outcomes) > 1 and outcomes[-1] == outcomes[-2]
