"""Decides whether all stages keep up with a rate, and searches for the highest such rate."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

__all__ = ["TOLERANCE", "Limit", "Sample", "Trial", "find_limit", "growth_of"]

TOLERANCE = 0.05
"""A backlog grows if it gains more than this share of the rate. Less than that is noise in a trial of seconds."""
_USUAL_BACKLOG_SECONDS = 1.5
"""The events of this many seconds may wait for a stage, on average."""
_STEP = 1.5
_CONVERGED_RATIO = 1.06
_MAX_TRIALS = 9


class Sample(NamedTuple):
    """How many events wait for each stage at one moment. An event waits for a stage once those before it are done."""

    at: float
    backlogs: Mapping[str, float]


@dataclasses.dataclass(frozen=True, slots=True)
class Trial:
    """Some seconds at one rate.

    ``growth`` is the result of ``growth_of``, and ``figures`` has the latencies and costs.
    """

    rate: float
    growth: Mapping[str, float]
    figures: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def weakest(self) -> str:
        """The stage whose backlog grows fastest."""
        return max(self.growth, key=lambda stage: self.growth[stage])

    @property
    def holds(self) -> bool:
        """Whether no backlog grows."""
        return self.growth[self.weakest] <= TOLERANCE


class Limit(NamedTuple):
    """The highest rate that was sustained, and the lowest that was not."""

    held: Trial
    failed: Trial


def growth_of(samples: Sequence[Sample], rate: float) -> dict[str, float]:
    """By stage, how fast its backlog grows, as a share of the rate. 0.25: of 400 events per second, it manages 300.

    This is the slope of a line through all samples. But the cleanup lets rows gather and then deletes them at once, and
    such steps tilt the line either way. So the size of a backlog counts too. Each trial begins without one, so a
    backlog that is larger than usual has grown. And the slope of the cleanup counts only if its backlog is that large.
    """
    times = [sample.at for sample in samples]
    growth = {}
    for stage in samples[0].backlogs:
        seconds_behind = [sample.backlogs[stage] / rate for sample in samples]
        slope = statistics.linear_regression(times, seconds_behind).slope
        excess = statistics.mean(seconds_behind) - _USUAL_BACKLOG_SECONDS
        if excess > 0:
            growth[stage] = max(slope, excess / (times[-1] - times[0]))
        else:
            growth[stage] = 0.0 if stage == "cleanup" else slope
    return growth


def find_limit(try_rate: Callable[[float], Trial], guess: float) -> Limit:
    """Go up or down from ``guess`` until one rate is sustained and one is not, and then try the rates between them.

    Raises ``RuntimeError`` if every rate was sustained, or none.
    """
    held: Trial | None = None
    failed: Trial | None = None
    rate = guess
    for _ in range(_MAX_TRIALS):
        trial = try_rate(rate)
        if trial.holds:
            held = trial
        else:
            failed = trial
        if failed is None:
            rate *= _STEP
        elif held is None:
            rate /= _STEP
        elif failed.rate / held.rate <= _CONVERGED_RATIO:
            break
        else:
            rate = math.sqrt(held.rate * failed.rate)
    if failed is None:
        raise RuntimeError(f"no stage falls behind, even at {trial.rate:.0f} events a second")
    if held is None:
        raise RuntimeError(f"the stage {failed.weakest!r} falls behind even at {failed.rate:.0f} events a second")
    return Limit(held, failed)
