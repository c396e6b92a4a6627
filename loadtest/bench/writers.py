"""How soon events of ``CALL zzol_record`` and scheduled events reach their stream, and what the watching costs."""

from __future__ import annotations

import gc
import random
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

from loadtest.bench.benchmark import Aim, Benchmark, Findings, Options
from loadtest.harness.measuring import percentile
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream, sql_api, stream_keys
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_STREAMS = [Stream(name="writers")]
(_KEY,) = stream_keys("zzol", "writers", 1)


def _work(pipe: Connection, _number: int, database_url: str, redis_url: str, wake: str) -> None:
    with Relay(database_url, _STREAMS, redis_url=redis_url, wake=wake), suppress(EOFError):
        # A first full collection must not count as idle work.
        gc.collect()
        pipe.send("started")
        pipe.recv()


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
        with self._relay.begin(self._engine) as connection:
            for _ in range(count):
                self._relay.record(connection, f"writers:{len(self._sent)}", "t", len(self._sent), at=at)
                self._sent.append(at.timestamp())

    def measure(self, write: Callable[[], None], seconds: float) -> dict[str, float]:
        """Call ``write`` at least once, at random moments. Raises if an event is missing or out of order."""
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
        if len(arrived) != len(self._sent) or shared != sorted(shared):
            raise RuntimeError(f"{len(arrived)} of {len(self._sent)} events arrived, or their order is wrong")
        times = [1000 * max(0.0, at - self._sent[int(fields[b"data"])]) for fields, at in arrived]
        return {"events": len(times), "p50_ms": percentile(times, 0.5), "p99_ms": percentile(times, 0.99)}


def _idle(seconds: float, **pids: int | None) -> dict[str, float]:
    processes = {name: psutil.Process(pid) for name, pid in pids.items()}
    for process in processes.values():
        process.cpu_percent()
    time.sleep(seconds)
    return {f"idle_{name}_percent": process.cpu_percent() for name, process in processes.items()}


def _run(services: Services, options: Options) -> Findings:
    seconds = options.seconds or options.choose(0.1, 20.0)
    found: dict[str, dict[str, float]] = {}
    engine, server = services.engine, services.database
    assert server is not None
    create_tables(engine)
    sql_api.install(engine, _STREAMS)
    relay = Relay(engine, _STREAMS, redis_url=services.redis_url, worker=False)
    with relay, redis.Redis.from_url(services.redis_url) as client:
        backend = _Backend(engine, relay, client)
        for wake in ("off", "binlog", "probe"):
            with Processes() as processes:
                processes.start(1, _work, server.url, services.redis_url, wake)
                processes.receive(120)
                backend.measure(backend.call, seconds / 20)
                idle = _idle(seconds / 2, worker=processes.pids[0], database=server.pid)
                found[wake] = backend.measure(backend.call, seconds / 4 if wake == "off" else seconds) | idle
                if wake == "probe":
                    found["mixed"] = backend.measure(backend.mixed, seconds / 2)
                    found["behind_python"] = backend.measure(backend.behind_python, seconds / 2)
                    found["scheduled"] = backend.measure(backend.schedule, seconds)
                    found["burst"] = backend.measure(lambda: backend.schedule(options.choose(10, 1000)), 0)
    idle = {
        wake: found[wake]["idle_worker_percent"] + found[wake]["idle_database_percent"] for wake in ("probe", "off")
    }
    return Findings(
        settings={"seconds": seconds, "log_bin": 1, "sync_binlog": 1},
        variants=found,
        aims={
            "probe_p99_ms": Aim(found["probe"]["p99_ms"], "at most", 80),
            "probe_idle_percent": Aim(max(0.0, idle["probe"] - idle["off"]), "at most", 10),
            "binlog_p99_ms": Aim(found["binlog"]["p99_ms"], "at most", 20),
            "mixed_commit_p90_ms": Aim(percentile(backend.commits, 0.9), "at most", 25),
            "scheduled_p99_ms": Aim(found["scheduled"]["p99_ms"], "at most", 100),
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
        "mixed": "SQL, and Python right behind it, in one channel",
        "behind_python": "SQL right behind an event that Python has published",
        "scheduled": "from the due time to a reader of the stream",
        "burst": "the same for many events with one due time",
    },
    database_options=("log-bin=binlog", "sync-binlog=1"),
)
