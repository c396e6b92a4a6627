"""Decides whether all stages keep up with a rate, and searches for the highest such rate."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

__all__ = ["TOLERANCE", "Limit", "Sample", "Trial", "find_limit", "growth_of"]

TOLERANCE = 0.05
"""Backlog growth up to this fraction of the rate is treated as noise, because a trial lasts only seconds."""
_USUAL_BACKLOG_SECONDS = 1.5
"""The largest average backlog that is considered normal, in seconds' worth of events."""
_STEP = 1.5
_CONVERGED_RATIO = 1.06
_MAX_TRIALS = 9


class Sample(NamedTuple):
    """Each stage's backlog at one moment: the events that have passed the earlier stages, but not this one."""

    at: float
    backlogs: Mapping[str, float]


@dataclasses.dataclass(frozen=True, slots=True)
class Trial:
    """The result of running at one rate for a few seconds.

    ``growth`` comes from ``growth_of``, and ``figures`` holds the latencies and costs.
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
        """Whether the rate was sustained, meaning that no backlog grew by more than ``TOLERANCE``."""
        return self.growth[self.weakest] <= TOLERANCE


class Limit(NamedTuple):
    """The highest rate that was sustained, and the lowest that was not."""

    held: Trial
    failed: Trial


def growth_of(samples: Sequence[Sample], rate: float) -> dict[str, float]:
    """Return how fast each stage's backlog grows, as a fraction of ``rate``.

    The stages are commit, publish, client, consumer and cleanup. A result of 0.25 means, for example, that a stage
    handles only 300 of 400 events per second.

    Growth is normally the slope of a line fitted to the samples, with two corrections:

    - Every trial starts empty, so a backlog that averages more than ``_USUAL_BACKLOG_SECONDS`` must have grown, even if
      the slope doesn't show it. Its growth is at least that excess divided by the time that the samples span.
    - The cleanup lets rows accumulate and then deletes them at once, and this sawtooth can skew the slope either way.
      Its growth counts as zero unless its average backlog exceeds the same threshold.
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
    """Step up or down from ``guess`` until one rate is sustained and another isn't, then bisect between them.

    Raise ``RuntimeError`` if all of the rates tried were sustained, or none was.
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
