"""Compare the relay's end-to-end throughput with the baseline's, with and without a consumer.

After ``end_to_end_comparison``, the same number of rounds run at full load, with a two-second warm-up and no cleanup.
The applications commit as fast as possible, but stay at most 200 events ahead of the slowest reader. Otherwise, they
would take CPU time from the readers and only build a backlog. The readers' progress is checked every 25 ms, so this
method can't measure more than 8,000 events per second.

The variants are ``full_baseline`` and ``full_relay``, plus a ``_no_consumer`` version of each.

The figures:

- ``per_s``: Events per second that reach the slowest reader.
- ``min_per_s``, ``max_per_s``: That rate in the slowest and fastest rounds.
- ``rate_to_baseline``: That rate relative to the baseline's.
"""

from __future__ import annotations

import statistics
from functools import partial

from loadtest.bench.benchmark import Options, Results, Target
from loadtest.bench.end_to_end_baseline import BASELINE
from loadtest.bench.end_to_end_comparison import Variant
from loadtest.bench.end_to_end_deployment import MAX_BACKLOG, Deployment
from loadtest.bench.end_to_end_processes import RELAY, System, consumer
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.servers import Services

__all__ = ["VARIANTS", "measure"]

_WARM_UP = 2.0
_VARIANTS = {
    "full_baseline_no_consumer": Variant(
        BASELINE._replace(consumer=None), "full_baseline_no_consumer", "a minimal outbox"
    ),
    "full_relay_no_consumer": Variant(RELAY._replace(consumer=None), "full_baseline_no_consumer", "only clients read"),
    "full_baseline": Variant(BASELINE, "full_baseline", "a minimal outbox and inbox"),
    "full_relay": Variant(RELAY._replace(consumer=consumer), "full_baseline", "a default consumer"),
}
VARIANTS = {name: f"{variant.what}, at full load" for name, variant in _VARIANTS.items()}


def measure(services: Services, options: Options, seconds: float) -> Results:
    """Measure each of ``VARIANTS`` for this many seconds in each round."""
    rounds = options.rounds or options.choose(1, 3)
    warm_up = options.choose(0.0, _WARM_UP)
    lost_or_doubled = 0

    def run(system: System) -> float:
        nonlocal lost_or_doubled
        with Deployment(services, system, continuous_cleanup=False) as deployment:
            rate = deployment.run_at_full_load(seconds, warm_up)
            lost_or_doubled += deployment.lost_or_doubled()
        return rate

    rates = interleave({name: partial(run, each.system) for name, each in _VARIANTS.items()}, rounds=rounds, warmup=0)
    variants = {name: _summarize(rates[name], rates[each.baseline]) for name, each in _VARIANTS.items()}
    return Results(
        settings={"rounds": rounds, "seconds": seconds, "max_backlog": MAX_BACKLOG},
        variants=variants,
        targets={
            "rate_to_baseline": Target(variants["full_relay"]["rate_to_baseline"], "at least", 0.6),
            "no_consumer_rate_to_baseline": Target(
                variants["full_relay_no_consumer"]["rate_to_baseline"], "at least", 0.6
            ),
        },
        figures={"lost_or_doubled": lost_or_doubled},
    )


def _summarize(rates: list[float], baseline: list[float]) -> dict[str, float]:
    return {
        "per_s": statistics.median(rates),
        "min_per_s": min(rates),
        "max_per_s": max(rates),
        "rate_to_baseline": median_ratio(rates, baseline),
    }
