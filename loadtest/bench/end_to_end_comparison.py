"""Compares the relay's end-to-end latency and CPU time with those of the baseline, at one steady rate.

Each measurement starts a new deployment on empty tables, so that no variant pays for another's background work.

``end_to_end`` compares the relay with a minimal baseline, at 85 events per second across 200
channels. The baseline inserts an outbox row, sends it with ``XADD`` after the commit, and marks it as published in a
second transaction. It includes a ``websockets.broadcast`` server, a consumer with an inbox and one transaction per
event, and a worker that polls and deletes rows. It has no ordering, leases or loss recovery.

The variants:

- ``relay_no_consumer``: readers: one client per channel; baseline: ``baseline_no_consumer``
- ``relay``: readers: the clients and a consumer with default options; baseline: ``baseline``
- ``linger``: readers: the clients and a consumer with ``linger=0.025``; baseline: ``baseline``

Every figure ending in ``_to_baseline`` is the relay's result divided by the baseline's result in the same round.

The figures:

- ``cpu_to_baseline``: CPU time per event in the database, Redis and all processes except clients. Includes background
  work and one final cleanup.
- ``client_p50_to_baseline``: Median time from when a transaction was due to start until the client receives its event.
  A late start therefore counts as latency.
- ``consumer_p50_to_baseline``: Median latency from the same start until the handler inserts its row, before committing.

Variants run one at a time, with new processes and empty tables. Each warms up for three seconds, then measures for four
seconds, or half of ``--seconds`` if you set it. Figures are medians across the rounds (three by default). Disregard the
ratios if ``slowest_p50_ms`` misses its target, because that means a variant couldn't keep up.
"""

from __future__ import annotations

import statistics
from functools import partial
from typing import NamedTuple

from loadtest.bench.benchmark import Options, Results, Target
from loadtest.bench.consume_process import LINGER
from loadtest.bench.end_to_end_baseline import BASELINE
from loadtest.bench.end_to_end_deployment import Deployment
from loadtest.bench.end_to_end_processes import RELAY, ROOMS, System, consumer
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.servers import Services

__all__ = ["VARIANTS", "Variant", "measure"]

_RATE = 85.0
_WARM_UP = ROOMS / _RATE + 0.5
"""Long enough to exclude each channel's first event, which also creates its sequence counter and checkpoint."""
_RATIOS = {
    "cpu_to_baseline": "cpu_ms_per_event.all",
    "client_p50_to_baseline": "client_p50_ms",
    "consumer_p50_to_baseline": "consumer_p50_ms",
}

_Figures = dict[str, float]


class Variant(NamedTuple):
    """A system to measure, the name of the variant to compare it with, and its description."""

    system: System
    baseline: str
    what: str


_VARIANTS = {
    "baseline_no_consumer": Variant(BASELINE._replace(consumer=None), "baseline_no_consumer", "a minimal outbox"),
    "relay_no_consumer": Variant(RELAY._replace(consumer=None), "baseline_no_consumer", "only clients read"),
    "baseline": Variant(BASELINE, "baseline", "a minimal outbox and inbox"),
    "relay": Variant(RELAY._replace(consumer=consumer), "baseline", "a default consumer"),
    "linger": Variant(RELAY._replace(consumer=partial(consumer, linger=LINGER)), "baseline", f"linger={LINGER}"),
}
VARIANTS = {name: variant.what for name, variant in _VARIANTS.items()}


def measure(services: Services, options: Options, seconds: float) -> Results:
    """Measure each of ``VARIANTS`` for this many seconds in each round."""
    rounds = options.rounds or options.choose(1, 3)
    warm_up = options.choose(0.0, _WARM_UP)
    lost_or_doubled = 0

    def run(system: System) -> _Figures:
        nonlocal lost_or_doubled
        with Deployment(services, system, continuous_cleanup=False) as deployment:
            figures = deployment.run_steadily(_RATE, seconds, warm_up)
            lost_or_doubled += deployment.lost_or_doubled()
            cleanup_ms = 1000 * deployment.finish_with_cleanup() / deployment.events
        figures["cpu_ms_per_event.cleanup"] = cleanup_ms
        figures["cpu_ms_per_event.all"] += cleanup_ms
        return figures

    results = interleave({name: partial(run, each.system) for name, each in _VARIANTS.items()}, rounds=rounds, warmup=0)
    variants = {name: _summarize(results[name], results[each.baseline]) for name, each in _VARIANTS.items()}
    slowest = max(each.get("consumer_p50_ms", each["client_p50_ms"]) for each in variants.values())
    return Results(
        settings={"rounds": rounds, "seconds": seconds, "per_s": _RATE, "linger": LINGER},
        variants=variants,
        targets={
            "cpu_to_baseline": Target(variants["relay"]["cpu_to_baseline"], "at most", 2.7),
            "linger_cpu_to_baseline": Target(variants["linger"]["cpu_to_baseline"], "at most", 2.0),
            # A variant that falls behind leaves work unmeasured, so its CPU time looks too low.
            "slowest_p50_ms": Target(slowest, "at most", 100),
        },
        figures={"lost_or_doubled": lost_or_doubled},
    )


def _summarize(rounds: list[_Figures], baseline: list[_Figures]) -> _Figures:
    medians = {name: statistics.median(each[name] for each in rounds) for name in sorted(rounds[0])}
    ratios = {
        ratio: median_ratio([each[name] for each in rounds], [each[name] for each in baseline])
        for ratio, name in _RATIOS.items()
        if name in medians
    }
    return ratios | medians
