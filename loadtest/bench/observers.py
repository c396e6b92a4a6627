"""The overhead of metrics and observers for producers and the worker: ``python -m loadtest bench metrics``."""

from __future__ import annotations

import functools
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from prometheus_client import CollectorRegistry
from sqlalchemy import Engine

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.game_events import GameEvents
from loadtest.bench.outbox_rows import Rows, replace_rows
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream, TelemetryEvent
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.metrics import Metrics
from zzol_relay.telemetry import Observer

__all__ = ["BENCHMARK"]

_SHARDS = 4


class _Timed:
    """Wraps an observer and accumulates the CPU time spent in it."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.spent_ns = 0

    def __call__(self, event: TelemetryEvent) -> None:
        started = time.thread_time_ns()
        self._observer(event)
        self.spent_ns += time.thread_time_ns() - started


class _Work:
    """Runs the commit and backlog workloads on a relay whose observers can be swapped."""

    def __init__(self, services: Services, engine: Engine, tables: Tables) -> None:
        self._engine = engine
        self._tables = tables
        streams = [Stream(name="room", shards=_SHARDS)]
        self.relay = Relay(engine, streams, redis_url=services.redis_url, worker=False, observers=[lambda event: None])
        Metrics(CollectorRegistry()).attach(self.relay)
        self.observers: Sequence[Observer] = self.relay._process.observers._observers
        self._marked = threading.Semaphore(0)
        self._events = GameEvents()
        self._backlogs = 0
        settle = self.relay._process.outbox.claims.settle

        def count_settled(*args: Any) -> frozenset[int]:
            marked = settle(*args)
            self._marked.release(max(1, len(marked)))
            return marked

        # Patch settle() to count marked rows, because half of the measurements must run without observers.
        self.relay._process.outbox.claims.settle = count_settled  # type: ignore[method-assign, assignment]

    def use(self, observers: Sequence[Observer]) -> None:
        """Replace all of the relay's observers."""
        self.relay._process.observers._observers = tuple(observers)

    def commit(self, count: int) -> float:
        """Commit ``count`` events. Return the CPU microseconds per event, including marking it as published."""
        started = time.process_time()
        for _ in range(count):
            self._events.commit(self.relay, self._engine)
        for _ in range(count):
            if not self._marked.acquire(timeout=30.0):
                raise TimeoutError("a row was not marked within 30 s")
        return (time.process_time() - started) * 1e6 / count

    def drain(self, count: int) -> float:
        """Publish a backlog of ``count`` rows. Return the CPU microseconds per row."""
        self._backlogs += 1
        # Use new channels each time, because Redis remembers each channel's last sequence number.
        rows = Rows(count, Status.PENDING, shards=_SHARDS, name=f"B{self._backlogs:04d}-")
        replace_rows(self._engine, self._tables, rows)
        started = time.process_time()
        settled = self.relay.run_once()
        spent = time.process_time() - started
        if settled != count:
            raise RuntimeError(f"{settled} rows were published instead of {count}")
        return spent * 1e6 / count

    def measure(self, work: Callable[[int], float], count: int, observers: Sequence[Observer]) -> float:
        """Do ``work`` with these observers."""
        self.use(observers)
        return work(count)

    def share_of_observers(self, work: Callable[[int], float], count: int) -> float:
        """Return the fraction of CPU time spent in observers, excluding the timing overhead."""
        timed = [_Timed(observer) for observer in self.observers]
        # Time a no-op observer to find the timing overhead.
        clock = _Timed(lambda event: None)
        self.use([clock, *timed])
        total = work(count) * count
        return sum(max(0, one.spent_ns - clock.spent_ns) for one in timed) / 1e3 / total


def _run(services: Services, options: Options) -> Results:
    """Measure the overhead in two ways: time each observer call, and compare total CPU with and without observers.

    Only the first method has thresholds, because the second varies by several percent on a shared machine.
    """
    rounds = options.rounds or options.choose(1, 30)
    commits, rows = options.choose((5, 50), (200, 5_000))
    work = _Work(services, services.engine, create_tables(services.engine))
    samples: dict[str, list[float]] = {}
    shares: dict[str, list[float]] = {}
    with work.relay:
        for name, what, count in (("commit", work.commit, commits), ("drain", work.drain, rows)):
            samples |= interleave(
                {
                    f"{name}_unobserved": functools.partial(work.measure, what, count, ()),
                    f"{name}_observed": functools.partial(work.measure, what, count, work.observers),
                },
                rounds=rounds,
            )
            shares[name] = [work.share_of_observers(what, count) for _ in range(max(3, rounds // 3))]
    return Results(
        settings={
            "rounds": rounds,
            "commits_per_round": commits,
            "rows_per_round": rows,
            "batch_rows": work.relay.settings.batch_rows,
            "relay_mode": "hybrid",
        },
        variants={
            name: {"cpu_us": statistics.median(each), "least_cpu_us": min(each), "most_cpu_us": max(each)}
            for name, each in samples.items()
        },
        targets={f"{name}_cost": Target(statistics.median(each), "at most", 0.03) for name, each in shares.items()},
        figures={
            f"{name}_ratio": median_ratio(samples[f"{name}_observed"], samples[f"{name}_unobserved"]) for name in shares
        },
    )


_WITH = "the same with the relay's own counters, Prometheus metrics and an application's observer"

BENCHMARK = Benchmark(
    "metrics",
    "what metrics and observers cost, in CPU time",
    _run,
    {
        "commit_unobserved": "record() and commit, one event a transaction, until it is marked; without observers",
        "commit_observed": _WITH,
        "drain_unobserved": "Relay.run_once() on a backlog; without observers",
        "drain_observed": _WITH,
    },
)
