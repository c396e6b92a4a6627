"""How much cleanup slows down concurrent commits."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection

from sqlalchemy import Engine, text

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.game_events import GameEvents, repeat_in_threads
from loadtest.bench.outbox_rows import Rows, add_rows
from loadtest.harness.measuring import median_ratio, percentile
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream
from zzol_relay.base.database.row_status import Status
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_THREADS = 2
_DAY = 86_400.0
_MAX_PURGE_BACKLOG = 1_000

_Cleanup = Callable[[], tuple[int, float]]
"""Runs a cleanup and returns the number of deleted rows and the elapsed seconds."""


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 5)
    seconds_alone = options.choose(0.1, 8.0)
    # Each round deletes two days of rows: one day from another process, and one from this process.
    days = 2 * rounds
    rows_per_day = (options.events or options.choose(200, 1_000_000)) // days
    engine = services.engine
    tables = create_tables(engine)
    for day in range(days, 0, -1):
        add_rows(engine, tables, Rows(rows_per_day, Status.PUBLISHED, age=(day + 1) * _DAY, name=f"D{day:02d}"))
    times: dict[str, list[list[float]]] = {"alone": [], "beside_cleanup": [], "in_process": []}
    rates: dict[str, list[float]] = {"beside_cleanup": [], "in_process": []}
    with Relay(engine, [Stream(name="room", shards=4)], redis_url=services.redis_url, worker=False) as relay:
        events = GameEvents()

        def commit_until(done: Callable[[], object]) -> list[float]:
            """Commit until ``done()`` returns, and return each transaction's duration in milliseconds."""
            measured: list[float] = []

            def commit() -> None:
                started = time.perf_counter()
                events.commit(relay, engine)
                measured.append((time.perf_counter() - started) * 1000)

            repeat_in_threads(_THREADS, commit, done)
            return measured

        commit_until(lambda: time.sleep(seconds_alone / 4))
        oldest = days
        for _ in range(rounds):
            _wait_for_purge(engine)
            times["alone"].append(commit_until(lambda: time.sleep(seconds_alone)))
            for name, cleaner in (("beside_cleanup", _in_other_process), ("in_process", _in_this_process)):
                _wait_for_purge(engine)
                results: list[tuple[int, float]] = []
                with cleaner(services, (oldest + 0.5) * _DAY) as clean:
                    times[name].append(commit_until(lambda clean=clean, results=results: results.append(clean())))  # type: ignore[misc]
                oldest -= 1
                deleted, seconds = results[0]
                if deleted != rows_per_day:
                    raise RuntimeError(f"{deleted} rows were deleted instead of {rows_per_day}")
                rates[name].append(deleted / seconds)
    p99 = {name: [percentile(one, 0.99) for one in each] for name, each in times.items()}
    return Results(
        settings={
            "rounds": rounds,
            "rows": rows_per_day * days,
            "rows_per_deletion": rows_per_day,
            "producer_threads": _THREADS,
            "cleanup_batch": relay.settings.cleanup_batch,
            "cleanup_share": relay.settings.cleanup_share,
            "seconds_alone": seconds_alone,
            "relay_mode": "hybrid",
        },
        variants={
            name: {
                "p50_ms": statistics.median(statistics.median(one) for one in each),
                "p99_ms": statistics.median(p99[name]),
                **({"deleted_per_s": statistics.median(rates[name])} if name in rates else {}),
            }
            for name, each in times.items()
        },
        targets={
            "p99_ratio": Target(median_ratio(p99["beside_cleanup"], p99["alone"]), "at most", 1.9),
            "in_process_p99_ratio": Target(median_ratio(p99["in_process"], p99["alone"]), "at most", 2.3),
        },
        figures={"deleted_per_s": statistics.median(rates["beside_cleanup"])},
    )


@contextmanager
def _in_other_process(services: Services, retention: float) -> Iterator[_Cleanup]:
    with Processes() as cleaner:
        cleaner.start(1, _cleaner, services.database_url, services.redis_url, retention)
        cleaner.receive(60.0)
        yield lambda: cleaner.ask("go", 300.0)[0]


@contextmanager
def _in_this_process(services: Services, retention: float) -> Iterator[_Cleanup]:
    relay = Relay(services.database_url, redis_url=services.redis_url, worker=False, retention=retention)
    yield lambda: _clean(relay)
    relay.stop()


def _cleaner(pipe: Connection, number: int, database_url: str, redis_url: str, retention: float) -> None:
    relay = Relay(database_url, redis_url=redis_url, worker=False, retention=retention)
    pipe.send("ready")
    pipe.recv()
    pipe.send(_clean(relay))
    relay.stop()


def _clean(relay: Relay) -> tuple[int, float]:
    started = time.perf_counter()
    deleted = relay.cleanup()
    return deleted or 0, time.perf_counter() - started


def _wait_for_purge(engine: Engine) -> None:
    """Wait until InnoDB has purged the deleted rows, so that the next measurement does not pay for it."""
    deadline = time.monotonic() + 60.0
    statement = text("SELECT COUNT FROM information_schema.INNODB_METRICS WHERE NAME = 'trx_rseg_history_len'")
    with engine.connect() as connection:
        while time.monotonic() < deadline and int(connection.execute(statement).scalar_one()) > _MAX_PURGE_BACKLOG:
            connection.rollback()
            time.sleep(0.2)


BENCHMARK = Benchmark(
    "cleanup",
    "what cleanup costs those who commit at the same time",
    _run,
    {
        "alone": "2 threads that commit, one event a transaction",
        "beside_cleanup": "the same while another process deletes old rows, Relay.cleanup()",
        "in_process": "the same while a thread of the same process deletes them",
    },
)
