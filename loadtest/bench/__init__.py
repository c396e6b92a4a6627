"""Benchmarks of the relay. Each runs on a private database and Redis, and compares interleaved variants."""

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
    contention,
    dashboard,
    drain,
    fanout,
    game,
    idle,
    memory,
    observers,
    publish,
    repair,
    shards,
    slow,
    taps,
    whole_way,
    writers,
)
from loadtest.bench.benchmark import Benchmark

__all__ = ["BENCHMARKS"]

_MODULES = (
    commit,
    drain,
    repair,
    contention,
    idle,
    writers,
    cleanup,
    memory,
    observers,
    publish,
    consume,
    adapters,
    fanout,
    taps,
    calls,
    cards,
    arena,
    game,
    shards,
    slow,
    dashboard,
    whole_way,
    capacity,
)

BENCHMARKS: dict[str, Benchmark] = {module.BENCHMARK.name: module.BENCHMARK for module in _MODULES}
