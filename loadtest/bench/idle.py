"""The cost of an empty poll, on a large table and on a small one."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

from sqlalchemy import Engine

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.outbox_rows import Rows, add_rows
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.row_status import Status
from zzol_relay.outbox.sql.poller.claims import ClaimStore

__all__ = ["BENCHMARK"]

_SIZE_RATIO = 10


def _polls(engine: Engine, prefix: str, published: int, waiting: int, count: int) -> Callable[[], list[float]]:
    """Create and fill the tables. Return a function that times ``count`` empty polls, in milliseconds."""
    tables = create_tables(engine, prefix)
    add_rows(engine, tables, Rows(published, Status.PUBLISHED, age=3600.0, channels=1000, name="P"))
    # These rows aren't due for a day, but being pending, they are in the part of the index that the poller reads.
    add_rows(engine, tables, Rows(waiting, Status.PENDING, age=-86_400.0, channels=1000, name="W"))
    settings = Settings.load(table_prefix=prefix)
    claims = ClaimStore(Database(engine, settings), settings, b"idle")

    def measure() -> list[float]:
        times = []
        for _ in range(count):
            started = time.perf_counter()
            claim = claims.claim()
            times.append((time.perf_counter() - started) * 1000)
            if claim.rows:
                raise RuntimeError(f"{len(claim.rows)} rows were due")
        return times

    return measure


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 20)
    published = options.events or options.choose(500, 1_000_000)
    waiting, count = published * 3 // 10, options.choose(20, 200)
    times = interleave(
        {
            "large": _polls(services.engine, "zzol_large_", published, waiting, count),
            "small": _polls(services.engine, "zzol_small_", published // _SIZE_RATIO, waiting // _SIZE_RATIO, count),
        },
        rounds=rounds,
    )
    medians = {name: [statistics.median(one) for one in each] for name, each in times.items()}
    return Results(
        settings={
            "rounds": rounds,
            "polls_per_round": count,
            "published_rows": published,
            "waiting_rows": waiting,
            "smaller": _SIZE_RATIO,
        },
        variants={
            name: {
                "median_ms": statistics.median(medians[name]),
                "p99_ms": percentile([value for one in each for value in one], 0.99),
            }
            for name, each in times.items()
        },
        targets={
            "median_ms": Target(statistics.median(medians["large"]), "at most", 2.5),
            "growth": Target(median_ratio(medians["large"], medians["small"]), "at most", 1.5),
        },
    )


BENCHMARK = Benchmark(
    "idle",
    "what a poll costs that finds nothing",
    _run,
    {
        "large": "an empty claim with its commit, in a large table",
        "small": f"the same in a table that is {_SIZE_RATIO} times smaller",
    },
)
