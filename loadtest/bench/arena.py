"""Compare a room's cost on the manual's game loop with its cost on a minimal Python server, the baseline.

All ratios compare CPU time per room and tick.

The action game is built on the manual's ``game_loop.py``. In each of eight rooms, eight players send 15 inputs and
receive 20 frames per second. The ``many_rooms`` variant has ten times the rooms at a tenth of these rates.

The figures:

- ``cpu_ms_per_room_s``, ``cpu_us_per_tick``: Server and Redis CPU time for one room, per second and per tick. Ratios
  use the per-tick figure.
- ``p50_ms``, ``p99_ms``: Time from an input to the first frame that acknowledges it, including the wait for the tick.
- ``frames_percent``: The share of expected frames that arrived. A skipped tick counts as a missing frame.
- ``inputs_percent``: The share of inputs that the game applied.
"""

from __future__ import annotations

from dataclasses import replace

from loadtest.bench.arena_testbed import BASELINE, FULL, QUICK, UVICORN, WEBSOCKETS, compare
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.tap_testbed import medians, ratio
from loadtest.harness.servers import Services

__all__ = ["BENCHMARK"]

_VARIANTS = {
    "baseline": BASELINE,
    "websockets": WEBSOCKETS,
    "uvicorn": UVICORN,
    "two_processes": replace(WEBSOCKETS, processes=2),
    "many_rooms": replace(WEBSOCKETS, scale=10),
}
_CPU_BOUNDS = (
    ("websockets", "baseline", 2.0),
    ("uvicorn", "websockets", 2.0),
    ("two_processes", "websockets", 2.4),
    ("many_rooms", "websockets", 1.4),
)


def _run(services: Services, options: Options) -> Results:
    plan = options.choose(QUICK, FULL)
    plan = plan._replace(rounds=options.rounds or plan.rounds, seconds=options.seconds or plan.seconds)
    results = compare(services, _VARIANTS, plan)
    variants = {name: medians(rounds) for name, rounds in results.items()}
    targets = {}
    for name, baseline, bound in _CPU_BOUNDS:
        found = ratio(results[name], results[baseline], "cpu_us_per_tick")
        variants[name][f"cpu_to_{baseline}"] = found
        targets[f"{name}.cpu_to_{baseline}"] = Target(found, "at most", bound)
    for figure in ("frames_percent", "inputs_percent"):
        targets[figure] = Target(min(each[figure] for each in variants.values()), "at least", 95)
    return Results(settings=plan._asdict(), variants=variants, targets=targets)


BENCHMARK = Benchmark(
    "arena",
    "what a room of an action game costs",
    _run,
    {
        "baseline": "a minimal Python server",
        "websockets": "the manual's game loop",
        "uvicorn": "the same with FastAPI",
        "two_processes": "each has half of a room's players",
        "many_rooms": "ten times the rooms at a tenth of the rates",
    },
)
