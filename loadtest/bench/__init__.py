"""Benchmarks for the relay. Each runs against its own temporary database and Redis.

Terms used in this package:

- A *variant* is one of the implementations or configurations that a benchmark compares.
- A *round* measures each variant once. Variants usually alternate, so that changes in machine load affect them equally.
- A *figure* is a numeric result, and a *target* is a figure with a regression threshold.
- A *baseline* is a minimal implementation of the same work without the library.
"""

from __future__ import annotations

from loadtest.bench import (
    adapters,
    arena,
    calls,
    capacity,
    cards,
    cleanup,
    commit,
    consume,
    dashboard,
    drain,
    end_to_end,
    fanout,
    game,
    idle,
    interfaces,
    jobs,
    memory,
    publish,
    repair,
    replays,
    shards,
    taps,
    writers,
)
from loadtest.bench.benchmark import Benchmark

__all__ = ["BENCHMARKS"]

_MODULES = (
    commit,
    drain,
    repair,
    writers,
    idle,
    cleanup,
    memory,
    publish,
    consume,
    replays,
    interfaces,
    jobs,
    adapters,
    fanout,
    taps,
    calls,
    cards,
    arena,
    game,
    shards,
    dashboard,
    end_to_end,
    capacity,
)

BENCHMARKS: dict[str, Benchmark] = {module.BENCHMARK.name: module.BENCHMARK for module in _MODULES}
