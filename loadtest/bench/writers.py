"""The latency of ``CALL zzol_record`` events and scheduled events, and the cost of polling for them."""

from __future__ import annotations

import functools
import gc
import random
import statistics
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from multiprocessing.connection import Connection
from typing import Any

import psutil
import redis
from sqlalchemy import Engine

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream, sql_api, stream_keys
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_STREAMS = [Stream(name="writers")]
(_KEY,) = stream_keys("zzol", "writers", 1)
_SPARSE_GAP_SECONDS = 5.0
"""The interval between two infrequent events."""
_IDLE_AFTER_SECONDS = 1.5
"""Seconds after an event until a worker is idle."""

_Figures = dict[str, float]


def _work(pipe: Connection, _number: int, database_url: str, redis_url: str) -> None:
    """Receive a ``wake`` setting, run a worker with it until the next message, and repeat."""
    with suppress(EOFError):
        while True:
            with Relay(database_url, _STREAMS, redis_url=redis_url, wake=pipe.recv()):
                # Collect now, so that the first full garbage collection isn't measured as idle CPU time.
                gc.collect()
                pipe.send("started")
                pipe.recv()
            pipe.send("stopped")


class _Backend:
    """Writes numbered events, and reads them from the stream. The poller is in another process."""

    def __init__(self, engine: Engine, relay: Relay, client: redis.Redis) -> None:
        self._engine = engine
        self._relay = relay
        self._client = client
        self._sent: list[float] = []
        self.commits: list[float] = []

    def call(self) -> None:
        with self._engine.begin() as connection:
            connection.exec_driver_sql("CALL zzol_record('writers:A', 't', %s)", (len(self._sent),))
        self._sent.append(time.time())

    def mixed(self) -> None:
        self.call()
        with self._relay.begin(self._engine) as connection:
            self._relay.record(connection, "writers:A", "t", len(self._sent))
            self._sent.append(time.time())
        self.commits.append(1000 * (time.time() - self._sent[-1]))

    def behind_python(self) -> None:
        channel = f"writers:{len(self._sent)}"
        with self._relay.begin(self._engine) as connection:
            self._relay.record(connection, channel, "t", -1)
        with self._engine.begin() as connection:
            connection.exec_driver_sql("CALL zzol_record(%s, 't', %s)", (channel, len(self._sent)))
        self._sent.append(time.time())

    def schedule(self, count: int = 1) -> None:
        at = datetime.fromtimestamp(time.time() + 0.1 + count * 0.002, UTC)
        first = len(self._sent)
        with self._relay.begin(self._engine) as connection:
            for number in range(first, first + count):
                self._relay.record(connection, f"writers:{number}", "t", number, at=at)
        # On a slow machine, the commit may come after the due time.
        self._sent += [max(at.timestamp(), time.time())] * count

    def measure(self, write: Callable[[], None], seconds: float) -> dict[str, float]:
        """Call ``write`` at random intervals, at least once, and return the latency figures.

        Raise ``RuntimeError`` if an event is missing, duplicated or out of order.
        """
        self._sent.clear()
        newest: Any = self._client.xrevrange(_KEY, count=1)
        arrived: list[tuple[dict[bytes, bytes], float]] = []
        end, written = time.monotonic() + seconds, threading.Event()

        def read(position: bytes) -> None:
            while (not written.is_set() or len(arrived) < len(self._sent)) and time.monotonic() < end + 60:
                reply: Any = self._client.xread({_KEY: position}, block=50)
                for _, entries in reply:
                    position = entries[-1][0]
                    arrived.extend((fields, time.time()) for _, fields in entries if fields[b"data"] != b"-1")

        reader = threading.Thread(target=read, args=(newest[0][0] if newest else b"0",), daemon=True)
        reader.start()
        write()
        while time.monotonic() < end:
            time.sleep(random.uniform(0.005, 0.045))
            write()
        written.set()
        reader.join()
        shared = [int(fields[b"data"]) for fields, _ in arrived if fields[b"subject"] == b"writers:A"]
        numbers = sorted(int(fields[b"data"]) for fields, _ in arrived)
        if numbers != list(range(len(self._sent))):
            raise RuntimeError(f"{len(set(numbers))} of {len(self._sent)} events arrived, in {len(numbers)} entries")
        if shared != sorted(shared):
            raise RuntimeError("the events of a channel arrived out of order")
        # Keep latencies above zero, because they are used as divisors in ratios.
        times = [1000 * max(1e-6, at - self._sent[int(fields[b"data"])]) for fields, at in arrived]
        return {"events": len(times), "p50_ms": percentile(times, 0.5), "p99_ms": percentile(times, 0.99)}


class _RoundRunner:
    """Measures with one value of ``wake`` at a time. Each round returns the figures of its variants."""

    def __init__(self, backend: _Backend, worker: Processes, database_pid: int | None, options: Options) -> None:
        self._backend = backend
        self._worker = worker
        self._options = options
        self._processes = {"worker": psutil.Process(worker.pids[0]), "database": psutil.Process(database_pid)}
        self.seconds = options.seconds or options.choose(0.1, 4.0)

    def measure(self, wake: str) -> dict[str, _Figures]:
        backend = self._backend
        self._worker.ask(wake, 120)
        backend.measure(backend.call, self.seconds / 10)
        time.sleep(self._options.choose(0.0, _IDLE_AFTER_SECONDS))
        self._cpu()
        time.sleep(self.seconds)
        idle = self._cpu("idle_")
        found = {"seldom": self._measure_sparse()} if wake == "probe" else {}
        found[wake] = self._flow(backend.call, self.seconds / 2 if wake == "off" else self.seconds) | idle
        if wake == "probe":
            found["behind_python"] = self._flow(backend.behind_python, self.seconds / 2)
            found["mixed"] = self._flow(backend.mixed, self.seconds / 2)
            found["scheduled"] = self._flow(backend.schedule, self.seconds / 2)
            found["burst"] = backend.measure(lambda: backend.schedule(self._options.choose(10, 1000)), 0)
        self._worker.ask("stop")
        return found

    def _flow(self, write: Callable[[], None], seconds: float) -> _Figures:
        self._cpu()
        return self._backend.measure(write, seconds) | self._cpu()

    def _measure_sparse(self) -> _Figures:
        """Measure the latency of two widely spaced events, and the CPU usage between them."""
        first = self._backend.measure(self._backend.call, 0)
        time.sleep(self._options.choose(0.0, _SPARSE_GAP_SECONDS))
        cost = self._cpu()
        second = self._backend.measure(self._backend.call, 0)
        return {"events": 2, "p50_ms": statistics.median([first["p50_ms"], second["p50_ms"]]), **cost}

    def _cpu(self, prefix: str = "") -> _Figures:
        """Return the CPU usage since the previous call, as a percentage of one core."""
        shares = {f"{prefix}{name}_percent": process.cpu_percent() for name, process in self._processes.items()}
        return shares | {f"{prefix}percent": sum(shares.values())}


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 5)
    engine = services.engine
    server = services.database
    assert server is not None
    create_tables(engine)
    sql_api.install(engine, _STREAMS)
    relay = Relay(engine, _STREAMS, redis_url=services.redis_url, worker=False)
    with relay, redis.Redis.from_url(services.redis_url) as client, Processes() as worker:
        worker.start(1, _work, services.database_url, services.redis_url)
        backend = _Backend(engine, relay, client)
        runner = _RoundRunner(backend, worker, server.pid, options)
        takes = {wake: functools.partial(runner.measure, wake) for wake in ("off", "binlog", "probe")}
        by_wake = interleave(takes, rounds=rounds, warmup=0)
    by_variant = {name: [one[name] for one in taken] for taken in by_wake.values() for name in taken[0]}
    found = {
        name: {figure: statistics.median(one[figure] for one in taken) for figure in taken[0]}
        for name, taken in by_variant.items()
    }
    p50 = {name: [one["p50_ms"] for one in taken] for name, taken in by_variant.items()}
    cost_of_probe = max(0.0, found["probe"]["idle_percent"] - found["off"]["idle_percent"])
    return Results(
        settings={"rounds": rounds, "seconds": runner.seconds, "log_bin": 1, "sync_binlog": 1},
        variants=found,
        targets={
            "probe_p99_ms": Target(found["probe"]["p99_ms"], "at most", 80),
            "probe_ratio_to_binlog": Target(median_ratio(p50["probe"], p50["binlog"]), "at most", 2.0),
            "behind_python_ratio_to_probe": Target(median_ratio(p50["behind_python"], p50["probe"]), "at most", 1.5),
            "probe_idle_percent": Target(cost_of_probe, "at most", 10),
            "binlog_p99_ms": Target(found["binlog"]["p99_ms"], "at most", 20),
            "mixed_commit_p90_ms": Target(percentile(backend.commits, 0.9), "at most", 25),
            "scheduled_p99_ms": Target(found["scheduled"]["p99_ms"], "at most", 100),
        },
    )


BENCHMARK = Benchmark(
    "writers",
    "how soon events of CALL zzol_record and scheduled events are in their stream",
    _run,
    {
        "off": "from the commit to a reader of the stream, with the regular poll alone",
        "binlog": "the same with wake=binlog",
        "probe": "the same with the wake query, wake=probe",
        "seldom": "the same with one event every five seconds",
        "mixed": "SQL, and Python right behind it, in one channel",
        "behind_python": "SQL right behind an event that Python has published",
        "scheduled": "from the due time to a reader of the stream",
        "burst": "the same for many events with one due time",
    },
    database_options=("log-bin=binlog", "sync-binlog=1"),
)
