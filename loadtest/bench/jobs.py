"""Compare the cost of a background job with the relay and with Celery on Redis.

An application commits 85 purchases per second, each with a job that inserts one row. With the relay, the job is an
event recorded in the purchase's transaction, and ``zzol-relay worker`` runs its consumer. With Celery, the application
sends the job after the commit, so a crash can lose it or run it twice.

CPU time covers the application, the worker's processes, the database and Redis. It includes all background work, so
only one variant runs at a time. Latency runs from the start of the purchase until the job begins.
"""

from __future__ import annotations

import functools
import os
import statistics
import sys
import time
from typing import NamedTuple

import psutil
from sqlalchemy import text

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.probes import TIMEOUT, cpu_seconds_of, wait_until
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.program import ROOT, RunningProgram
from loadtest.harness.servers import Services
from zzol_relay import migrate

__all__ = ["BENCHMARK"]

_JOBS_PER_SECOND = 85
_STOP_TIMEOUT_SECONDS = 15.0
_PROGRAM = ROOT / "loadtest/bench/jobs_process.py"
_WORKERS = {
    "celery": "celery -A jobs_process:app worker -c 2 --without-gossip --without-mingle --without-heartbeat -l error",
    "relay": "zzol_relay worker jobs_process:relay",
}
_TABLES = (
    "bench_purchase (id INT AUTO_INCREMENT PRIMARY KEY, customer INT)",
    "bench_payment (id INT AUTO_INCREMENT PRIMARY KEY, n INT, sent DOUBLE, begun DOUBLE)",
)


class _Sizes(NamedTuple):
    warmup: int
    jobs: int
    settle_seconds: float
    """How long to keep measuring after the last job, to include marking rows and acknowledging events."""


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 5)
    sizes = options.choose(_Sizes(2, 5, 0.0), _Sizes(warmup=200, jobs=400, settle_seconds=0.3))
    migrate(services.database_url)
    with services.engine.begin() as connection:
        for table in _TABLES:
            connection.execute(text(f"CREATE TABLE {table}"))
    # Each round starts and warms up its own processes.
    results = interleave(
        {name: functools.partial(_round, name, services, sizes) for name in _WORKERS}, rounds=rounds, warmup=0
    )
    variants = {
        name: {figure: statistics.median(one[figure] for one in of_name) for figure in of_name[0]}
        for name, of_name in results.items()
    }
    for figure in ("cpu", "p50"):
        ours, theirs = ([one[f"{figure}_ms"] for one in results[name]] for name in ("relay", "celery"))
        variants["relay"][f"{figure}_to_celery"] = median_ratio(ours, theirs)
    return Results(
        settings={"rounds": rounds, "jobs_per_s": _JOBS_PER_SECOND, **sizes._asdict()},
        variants=variants,
        targets={"cpu_to_celery": Target(variants["relay"]["cpu_to_celery"], "at most", 1.8)},
    )


def _round(name: str, services: Services, sizes: _Sizes) -> dict[str, float]:
    assert services.database is not None
    with services.engine.begin() as connection:
        connection.execute(text("DELETE FROM bench_payment"))
    environment = {
        **os.environ,
        # Import the program by its own name, because its package imports every benchmark.
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(_PROGRAM.parent)]),
        "BENCH_QUEUE": name,
        "ZZOL_DATABASE_URL": services.database_url,
        "ZZOL_REDIS_URL": services.redis_url,
        "C_FORCE_ROOT": "1",
    }
    with (
        RunningProgram([sys.executable, "-m", *_WORKERS[name].split()], environment) as worker,
        RunningProgram([sys.executable, str(_PROGRAM), str(_JOBS_PER_SECOND)], environment) as application,
    ):

        def run_jobs(count: int, total: int) -> None:
            application.send(str(count))
            application.wait_for_line(f"sent {total}.", TIMEOUT)
            wait_until("all jobs have run", lambda: _count_payments(services, worker) >= total, 0.05)
            time.sleep(sizes.settle_seconds)

        run_jobs(sizes.warmup, sizes.warmup)
        parts = {
            "application": [application.pid],
            "worker": [worker.pid, *(child.pid for child in psutil.Process(worker.pid).children(recursive=True))],
            "database": [services.database.pid],
            "redis": [services.redis.pid],
        }
        before = {part: sum(map(cpu_seconds_of, pids)) for part, pids in parts.items()}
        run_jobs(sizes.jobs, sizes.warmup + sizes.jobs)
        cpu_ms = {
            f"{part}_ms": 1000 * (sum(map(cpu_seconds_of, pids)) - before[part]) / sizes.jobs
            for part, pids in parts.items()
        }
        # Stop gracefully. A killed relay wouldn't release its leases, and the next round would have to wait for them.
        worker.close(_STOP_TIMEOUT_SECONDS)
    with services.engine.connect() as connection:
        payments = connection.execute(text("SELECT n, begun - sent FROM bench_payment ORDER BY n")).all()
    if [number for number, _ in payments] != list(range(sizes.warmup + sizes.jobs)):
        raise RuntimeError(f"{name} has not run each job once")
    latency = statistics.median(float(seconds) for _, seconds in payments[sizes.warmup :])
    return {"cpu_ms": sum(cpu_ms.values()), **cpu_ms, "p50_ms": 1000 * latency}


def _count_payments(services: Services, worker: RunningProgram) -> int:
    if not worker.running:
        raise RuntimeError(f"the worker has ended: {worker.errors[-4000:]}")
    with services.engine.connect() as connection:
        return int(connection.execute(text("SELECT COUNT(*) FROM bench_payment")).scalar_one())


BENCHMARK = Benchmark(
    "jobs",
    "what a background job costs, compared with Celery",
    _run,
    {"relay": "a recorded event and its consumer", "celery": "a Celery task on Redis, sent after the commit"},
)
