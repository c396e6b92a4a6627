"""Compare the channel layer with channels_redis, and the Socket.IO emitter with a Redis message queue.

Each process acts as a web server with in-process clients. It hosts one game's sockets and sends messages to the next
process's game. A relay runs only while its variant is measured, so its background work doesn't affect the baselines.

The ``delayed`` variants add 2 ms of database latency each way. The ``grouped`` variants configure the layer with
``"order": "group"``, which lets games commit in parallel.

The figures:

- ``call_p50_ms``: Duration of a send, including its transaction.
- ``p50_ms``: Time from the start of that send until the message reaches the socket.
- ``cpu_us``: CPU time per message and socket, excluding client networking.
"""

from __future__ import annotations

import dataclasses
import functools
import statistics
import uuid
from importlib.metadata import version

from sqlalchemy import make_url, text

from loadtest.bench.adapters_process import Received, Sent, serve
from loadtest.bench.adapters_setup import Load, Setup
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.probes import TIMEOUT, cpu_seconds_of
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.network import delayed
from loadtest.harness.outbox import wait_until_published
from loadtest.harness.servers import Services, create_tables
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_STEADY_PROCESSES = 2
_PEAK_PROCESSES = 4
_DELAYED_PROCESSES = 8
"""With fewer senders, there is little contention for the shared channel's lock."""
_DATABASE_DELAY_SECONDS = 0.002
_WARMUP_SHARE = 0.3
"""Warm-up time as a fraction of a round. It lets a new relay open connections and compile statements."""
_RATIOS = {"per_s": "rate", "call_p50_ms": "call_p50", "p50_ms": "p50", "cpu_us.all": "cpu"}

_Figures = dict[str, float]


@dataclasses.dataclass(frozen=True, slots=True)
class _Case:
    """A load and the backends to compare under it. The first backend is the baseline."""

    what: str
    load: Load
    backends: tuple[str, ...]
    is_delayed: bool = False


_BACKENDS = {
    "core": "channels_redis",
    "pubsub": "its pub/sub layer",
    "layer": "our layer",
    "grouped": "our layer, ordered by group",
    "queue": "native emit",
    "shared": "emitter, shared channel",
    "keyed": "emitter, a key per game",
}
_PEAK = Load(commits=True)
_CASES = {
    "direct": _Case("steady sends", Load(per_s=25), ("core", "pubsub", "layer")),
    "recorded": _Case("steady commits", Load(per_s=25, commits=True), ("core", "layer")),
    "peak": _Case("peak commits", _PEAK, ("core", "layer", "grouped")),
    "peak_delayed": _Case("peak commits, delayed database", _PEAK, ("core", "layer", "grouped"), is_delayed=True),
    # Both group sizes result in 8,000 deliveries per second per process.
    "group_100": _Case("100 sockets", Load(per_s=80, sockets=100), ("pubsub", "layer")),
    "group_2000": _Case("2,000 sockets", Load(per_s=4, sockets=2000), ("pubsub", "layer")),
    "emit": _Case("peak commits", _PEAK, ("queue", "shared", "keyed")),
    "emit_delayed": _Case("peak commits, delayed database", _PEAK, ("queue", "shared", "keyed"), is_delayed=True),
}
_VARIANTS = {f"{name}_{backend}": (name, backend) for name, case in _CASES.items() for backend in case.backends}


class _RoundRunner:
    """Measures one variant at a time, reusing the same processes."""

    def __init__(self, services: Services, processes: Processes, delayed_url: str, options: Options) -> None:
        self._services = services
        self._processes = processes
        self._delayed_url = delayed_url
        self._options = options
        self.seconds = options.seconds or options.choose(0.05, 1.5)
        self.lost_or_repeated = 0

    def measure(self, case: _Case, backend: str) -> _Figures:
        """Measure one round of a variant. CPU time is reported per delivery (one message to one socket)."""
        setup = self._setup(case, backend)
        self._processes.ask(setup, TIMEOUT)
        self._exchange(self.seconds * _WARMUP_SHARE)
        before = self._cpu_seconds()
        sent, received = self._exchange(self.seconds)
        cpu = {name: seconds - before[name] for name, seconds in self._cpu_seconds().items()}
        self._processes.ask(None, TIMEOUT)
        calls = [seconds for each in sent for seconds in each.calls]
        latencies = [seconds for each in received for seconds in each.latencies]
        if not latencies:
            raise RuntimeError(f"no message arrived with {_BACKENDS[backend]}")
        return {
            "per_s": len(calls) / max(each.seconds for each in sent),
            "call_p50_ms": 1000 * percentile(calls, 0.5),
            "call_p95_ms": 1000 * percentile(calls, 0.95),
            "p50_ms": 1000 * percentile(latencies, 0.5),
            "p95_ms": 1000 * percentile(latencies, 0.95),
            **{f"cpu_us.{name}": 1e6 * seconds / len(latencies) for name, seconds in cpu.items()},
        }

    def _setup(self, case: _Case, backend: str) -> Setup:
        sockets = self._options.choose(max(1, case.load.sockets // 20), case.load.sockets)
        at_peak = _DELAYED_PROCESSES if case.is_delayed else _PEAK_PROCESSES
        return Setup(
            backend=backend,
            load=dataclasses.replace(case.load, sockets=sockets),
            processes=_STEADY_PROCESSES if case.load.per_s else min(at_peak, len(self._processes.pids)),
            database_url=self._delayed_url if case.is_delayed else self._services.database_url,
            redis_url=self._services.redis_url,
            prefix=uuid.uuid4().hex[:8],
        )

    def _exchange(self, seconds: float) -> tuple[list[Sent], list[Received]]:
        """Send messages for ``seconds``, then wait until they are delivered and their outbox rows are marked."""
        sent = [each for each in self._processes.ask(seconds, seconds + TIMEOUT) if each]
        counts = [len(each.calls) for each in sent]
        received = [each for each in self._processes.ask(counts, TIMEOUT) if each]
        self.lost_or_repeated += sum(each.lost_or_repeated for each in received)
        if not wait_until_published(self._services.engine, TIMEOUT):
            raise TimeoutError(f"the outbox has unpublished rows after {TIMEOUT:g} s")
        return sent, received

    def _cpu_seconds(self) -> _Figures:
        database = self._services.database
        assert database is not None
        assert database.pid is not None
        assert self._services.redis.pid is not None
        parts = {
            "application": sum(map(cpu_seconds_of, self._processes.pids)),
            "redis": cpu_seconds_of(self._services.redis.pid),
            "database": cpu_seconds_of(database.pid),
        }
        return parts | {"all": sum(parts.values())}


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    count = options.choose(_STEADY_PROCESSES, _DELAYED_PROCESSES)
    _create_games(services, count)
    url = make_url(services.database_url)
    assert url.port is not None
    with delayed([url.port], _DATABASE_DELAY_SECONDS) as (port,), Processes() as processes:
        processes.start(count, serve)
        delayed_url = url.set(port=port).render_as_string(hide_password=False)
        runner = _RoundRunner(services, processes, delayed_url, options)
        takes = {
            name: functools.partial(runner.measure, _CASES[case], backend)
            for name, (case, backend) in _VARIANTS.items()
        }
        taken = interleave(takes, rounds=rounds, warmup=0)
    growth = _ratio(taken["group_2000_layer"], taken["group_100_layer"], "cpu_us.all")
    return Results(
        settings={
            "rounds": rounds,
            "seconds": runner.seconds,
            "steady_processes": _STEADY_PROCESSES,
            "peak_processes": min(_PEAK_PROCESSES, count),
            "delayed_processes": count,
            "database_delay_ms": 1000 * _DATABASE_DELAY_SECONDS,
            **{package: version(package) for package in ("channels_redis", "Flask-SocketIO", "python-socketio")},
        },
        variants={name: _summary(taken, name) for name in taken},
        targets={
            "lost_or_repeated": Target(runner.lost_or_repeated, "at most", 0),
            # If the cost is linear, this ratio is below 1, because more sockets share the fixed cost of a send.
            "cpu_per_socket_2000_to_100": Target(growth, "at most", 1.0),
        },
    )


def _create_games(services: Services, count: int) -> None:
    create_tables(services.engine)
    with services.engine.begin() as connection:
        connection.execute(text("CREATE TABLE bench_game (id INT PRIMARY KEY, moves INT NOT NULL)"))
        connection.execute(text("INSERT INTO bench_game VALUES (:id, 0)"), [{"id": game} for game in range(count)])


def _summary(taken: dict[str, list[_Figures]], name: str) -> _Figures:
    """Return a variant's median figures and their ratios to the baseline."""
    case, _ = _VARIANTS[name]
    baseline = taken[f"{case}_{_CASES[case].backends[0]}"]
    medians = {figure: statistics.median(one[figure] for one in taken[name]) for figure in taken[name][0]}
    ratios = {f"to_baseline.{label}": _ratio(taken[name], baseline, figure) for figure, label in _RATIOS.items()}
    return medians | ratios


def _ratio(over: list[_Figures], under: list[_Figures], figure: str) -> float:
    return median_ratio([one[figure] for one in over], [one[figure] for one in under])


BENCHMARK = Benchmark(
    "adapters",
    "the channel layer and the Socket.IO emitter, beside the frameworks' own Redis backends",
    _run,
    {name: f"{_CASES[case].what}; {_BACKENDS[backend]}" for name, (case, backend) in _VARIANTS.items()},
    groups=tuple(tuple(f"{name}_{backend}" for backend in case.backends) for name, case in _CASES.items()),
)
