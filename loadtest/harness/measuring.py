"""How to compare variants fairly, and the statistics that all measurements use.

A machine drifts: its disk, its neighbours, its clock rate. So the variants are interleaved. Within a round all of them
meet about the same machine, and the ratio of two variants is steady even if their absolute figures are not.
"""

from __future__ import annotations

import gc
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

__all__ = ["interleave", "median_ratio", "percentile", "rates_of"]

_T = TypeVar("_T")


def interleave(variants: Mapping[str, Callable[[], _T]], *, rounds: int, warmup: int = 1) -> dict[str, list[_T]]:
    """Run A B C, A B C, and so on. Returns the results of each variant, without those of the ``warmup`` rounds."""
    results: dict[str, list[_T]] = {name: [] for name in variants}
    for number in range(warmup + rounds):
        for name, run in variants.items():
            # So that no variant pays for the garbage of the one before.
            gc.collect()
            result = run()
            if number >= warmup:
                results[name].append(result)
    return results


def median_ratio(over: Sequence[float], under: Sequence[float]) -> float:
    """The median of the ratios of two variants, round by round."""
    return statistics.median(a / b for a, b in zip(over, under, strict=True))


def percentile(values: Sequence[float], share: float) -> float:
    """The value that ``share`` (0 to 1) of ``values`` do not exceed."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def rates_of(per_second: Sequence[float], unit: str) -> dict[str, float]:
    """The median, the lowest and the highest of some rates, and the microseconds of one ``unit``."""
    median = statistics.median(per_second)
    return {
        "per_s": median,
        f"us_per_{unit}": 1e6 / median,
        "least_per_s": min(per_second),
        "most_per_s": max(per_second),
    }
