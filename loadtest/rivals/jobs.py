"""Compare how fast one worker process drains a backlog of jobs.

In the loads ``write`` and ``call``, the backlog exists before the worker starts. The rate runs from the first job's
start to the last one's end. CPU time is that of the worker, the database and Redis from the first job on, including the
acknowledgments after the last one.

In the loads ``small`` and ``large``, a Django application enqueues the jobs one by one, while the worker is running.
Both figures begin with the first ``enqueue()``, and CPU time includes the application.
"""

from __future__ import annotations

import array
import functools
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import psutil
import redis
from sqlalchemy import Engine, create_engine, inspect

from loadtest.bench.probes import TIMEOUT, cpu_seconds_of, wait_until
from loadtest.bench.tap_testbed import Figures, medians
from loadtest.harness.measuring import interleave
from loadtest.harness.program import ROOT, RunningProgram
from loadtest.harness.servers import Services
from loadtest.rivals.installed import HOME, PROGRAMS, environment

__all__ = ["QUEUES", "compare_queues"]

_JOBS = {"write": 2000, "call": 5000, "small": 20, "large": 2000}
_WARMUP_JOBS = 40
_CALLS_PER_SLOT = 50
"""Shortens the backlog of a queue that runs few calls at once, so that it takes about five seconds."""
_SETTLE_SECONDS = 0.25
_BINARY_LOG = ("log_bin=binlog", "server_id=1", "sync_binlog=1")


class _Queue(NamedTuple):
    """``concurrency`` is the number of jobs that run at once, for each load that the queue takes part in."""

    program: str
    worker: str
    concurrency: dict[str, int]


_RELAY = "zzol_relay worker backlog_relay:relay"
_CELERY = "worker -P threads -c {concurrency} -l error --without-gossip --without-mingle --without-heartbeat"
_WIDE = {"write": 8, "call": 200}
_DJANGO = "backlog_django"
QUEUES = {
    "task": _Queue("backlog_relay", _RELAY, _WIDE),
    "def-task": _Queue("backlog_relay", _RELAY, _WIDE),
    "consumer": _Queue("backlog_relay", _RELAY, {"write": 4, "call": 4}),
    "shared-consumer": _Queue("backlog_relay", _RELAY, {"write": 4}),
    "faststream": _Queue("backlog_faststream", "faststream run backlog_faststream:app --log-level error", _WIDE),
    "dramatiq": _Queue("backlog_dramatiq", "dramatiq backlog_dramatiq --processes 1 --threads {concurrency}", _WIDE),
    "celery": _Queue("backlog_celery", f"celery -A backlog_celery:app {_CELERY}", _WIDE),
    "django-queue": _Queue(_DJANGO, "django zzol_consumers", {"small": 8, "large": 8}),
    "django-tasks-db": _Queue(
        _DJANGO, "django db_worker --no-reload --no-startup-delay --interval 0.1 -v 0", {"small": 1, "large": 1}
    ),
    "django-celery": _Queue(_DJANGO, f"celery -A backlog_django_tasks:app {_CELERY}", {"small": 8, "large": 8}),
}


def compare_queues(names: Collection[str], *, rounds: int = 3, scale: float = 1.0) -> dict[str, dict[str, Figures]]:
    """Measure the named queues in interleaved rounds, and return their median figures for each load."""
    figures: dict[str, dict[str, Figures]] = {name: {} for name in names}
    # faststream-sqlbroker refuses MariaDB.
    with Services("mysql" if "faststream" in names else "mariadb", *_BINARY_LOG) as services:
        for load, jobs in _JOBS.items():
            trials = {
                name: functools.partial(_trial, services, name, load, math.ceil(jobs * scale))
                for name in names
                if load in QUEUES[name].concurrency
            }
            for name, results in interleave(trials, rounds=rounds, warmup=0).items():
                figures[name][load] = medians(results)
    return figures


def _trial(services: Services, name: str, load: str, jobs: int) -> Figures:
    assert services.database is not None
    queue = QUEUES[name]
    concurrency = queue.concurrency[load]
    if load == "call":
        jobs = min(jobs, concurrency * _CALLS_PER_SLOT)
    if queue.program == _DJANGO:
        jobs += _WARMUP_JOBS
    url = services.database.create_database(f"backlog_{time.monotonic_ns()}")
    engine = create_engine(url, isolation_level="AUTOCOMMIT")
    with redis.Redis.from_url(services.redis_url) as client:
        client.flushall()
    with engine.connect() as connection:
        connection.exec_driver_sql("CREATE TABLE effect (id INT AUTO_INCREMENT PRIMARY KEY, n INT)")

    with tempfile.TemporaryDirectory() as folder:
        progress = _Progress(Path(folder, "progress"), jobs)
        variables = environment(
            PYTHONPATH=os.pathsep.join(map(str, [ROOT, PROGRAMS, HOME.absolute()])),
            ZZOL_DATABASE_URL=url,
            ZZOL_REDIS_URL=services.redis_url,
            BACKLOG_QUEUE=name,
            BACKLOG_LOAD=load,
            BACKLOG_CONCURRENCY=str(concurrency),
            BACKLOG_PROGRESS=str(progress.path),
            C_FORCE_ROOT="1",
            # Let Dramatiq prefetch as many jobs as a consumer of the relay holds by default.
            dramatiq_queue_prefetch="1000",
        )
        program = [sys.executable, "-m", queue.program]
        worker = [sys.executable, "-m", *queue.worker.format(concurrency=concurrency).split()]
        servers = [services.database.pid, services.redis.pid]
        if queue.program == _DJANGO:
            variables["DJANGO_SETTINGS_MODULE"] = _DJANGO
            with RunningProgram(program, variables) as application:
                application.wait_for_line("ready", TIMEOUT)
                with RunningProgram(worker, variables) as running:
                    figures = _enqueue_and_drain(application, running, progress, servers)
        else:
            subprocess.run(program, env=variables, check=True, timeout=TIMEOUT)
            _analyze_tables(engine)
            with RunningProgram(worker, variables) as running:
                figures = _drain(running, progress, servers)
        runs = progress.read().runs

    with engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT n FROM effect ORDER BY n").scalars().all()
    engine.dispose()
    if set(runs) != {1} or rows != list(range(0 if load == "call" else jobs)):
        raise RuntimeError(f"{name} has not run each job once")
    return figures


def _analyze_tables(engine: Engine) -> None:
    """Update the statistics, because those of a new table would mislead the query planner."""
    with engine.connect() as connection:
        connection.exec_driver_sql(f"ANALYZE TABLE {', '.join(inspect(connection).get_table_names())}")


def _drain(worker: RunningProgram, progress: _Progress, servers: list[int]) -> Figures:
    """Measure a backlog that already exists."""
    wait_until("a job has begun", lambda: any(progress.read_while(worker).starts), 0.005)
    pids = [*_family(worker), *servers]
    before = sum(map(cpu_seconds_of, pids))
    _, starts, ends = _wait_for_jobs(worker, progress)
    cpu_seconds = sum(map(cpu_seconds_of, pids)) - before
    return {"jobs_per_s": len(ends) / (max(ends) - min(starts)), "cpu_us_per_job": 1e6 * cpu_seconds / len(ends)}


def _enqueue_and_drain(
    application: RunningProgram, worker: RunningProgram, progress: _Progress, servers: list[int]
) -> Figures:
    """Warm both processes up, and then measure the remaining jobs."""
    application.send(str(_WARMUP_JOBS))
    jobs = len(_wait_for_jobs(worker, progress, _WARMUP_JOBS).ends) - _WARMUP_JOBS
    parts = {"application": [application.pid], "worker": _family(worker), "servers": servers}
    before = {part: sum(map(cpu_seconds_of, pids)) for part, pids in parts.items()}
    began = time.monotonic()
    application.send(str(jobs))
    application.wait_for_line("enqueued", TIMEOUT, count=2)
    enqueued = time.monotonic()
    seconds = max(_wait_for_jobs(worker, progress).ends) - began
    cpu = {f"{part}_us": 1e6 * (sum(map(cpu_seconds_of, pids)) - before[part]) / jobs for part, pids in parts.items()}
    return {
        "jobs_per_s": jobs / seconds,
        "total_ms": 1000 * seconds,
        "enqueue_us": 1e6 * (enqueued - began) / jobs,
        "cpu_us_per_job": sum(cpu.values()),
        **cpu,
    }


def _wait_for_jobs(worker: RunningProgram, progress: _Progress, count: int | None = None) -> _Columns:
    """Wait until the first ``count`` jobs, by default all, have ended and been acknowledged."""
    wait_until("the jobs have ended", lambda: all(progress.read_while(worker).ends[:count]), 0.05)
    time.sleep(_SETTLE_SECONDS)
    return progress.read()


def _family(program: RunningProgram) -> list[int]:
    return [program.pid, *(child.pid for child in psutil.Process(program.pid).children(recursive=True))]


class _Columns(NamedTuple):
    runs: array.array[float]
    starts: array.array[float]
    ends: array.array[float]


class _Progress:
    """The file in which ``programs/backlog_job.py`` reports three numbers for each job."""

    def __init__(self, path: Path, jobs: int) -> None:
        self.path = path
        path.write_bytes(array.array("d", 3 * jobs * [0.0]))

    def read(self) -> _Columns:
        numbers = array.array("d", self.path.read_bytes())
        return _Columns(numbers[0::3], numbers[1::3], numbers[2::3])

    def read_while(self, worker: RunningProgram) -> _Columns:
        """Like ``read``, but raise an error if the worker has ended."""
        if not worker.running:
            raise RuntimeError(f"the worker has ended: {worker.errors[-4000:]}")
        return self.read()
