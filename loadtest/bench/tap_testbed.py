"""Run a server on a dedicated core, and measure it while players send *taps* (client-published messages)."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import os
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from subprocess import STDOUT
from typing import NamedTuple, Self, TypeVar

import psutil
import redis

from loadtest.bench.tap_players import API_KEY, CENTRIFUGE, ROOM, Dialect, Taps, players
from loadtest.harness.measuring import interleave, percentile
from loadtest.harness.servers import Services
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess, tail
from zzol_relay.loadtest.processes import Processes

__all__ = [
    "ASGI",
    "BASELINE",
    "FULL",
    "MAX_P99_MS",
    "QUICK",
    "SERVE",
    "TARGET_P99_MS",
    "Curve",
    "Figures",
    "Plan",
    "Program",
    "Testbed",
    "highest_rate",
    "interleaved",
    "median_curve",
    "medians",
    "percentile_ms",
    "ratio",
]  # fmt: skip

TARGET_P99_MS, MAX_P99_MS = 25.0, 250.0
_T = TypeVar("_T")
_TIMEOUT_SECONDS = 120.0
_CONFIG = 'limits = {connections = 20000}\nstreams = {room = {subscribe = "anyone", publish = "anyone"}}\n'


class Latency(NamedTuple):
    p50_ms: float
    p99_ms: float


Curve = dict[int, Latency]
"""Latency by rate, in taps per second."""
Figures = dict[str, float]


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The benchmark's parameters. Rates are in taps per second, and durations are in seconds.

    - ``rate``, ``seconds``: the load and duration of each CPU measurement.
    - ``rates``: the loads at which latency is measured, each for half of ``seconds``.
    - ``lead``: unmeasured time before each measurement.
    - ``warm_up``: unmeasured time before the first measurement, which lets Node.js JIT-compile its code.
    - ``storm``: how many clients connect at once. The mass disconnect uses half as many.
    - ``storm_seconds``: how long those clients keep trying to connect.
    """

    rate: int
    rates: tuple[int, ...]
    seconds: float
    lead: float
    warm_up: float
    most_players: int
    storm: int
    storm_seconds: float


FULL = Plan(1000, (*range(1000, 6000, 500), *range(6000, 30_000, 1000)), 2.0, 0.25, 5.0, 5000, 10_000, 20.0)
QUICK = Plan(100, (100,), 0.3, 0.05, 0.05, 50, 20, 1.0)


@dataclasses.dataclass(frozen=True, slots=True)
class Program:
    """A server to measure.

    ``command`` builds the command line from a port, a Redis URL and the path of a ``zzol-relay serve`` config file.
    """

    command: Callable[[str, str, str], Sequence[str]]
    dialect: Dialect = CENTRIFUGE
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)


def _baseline(name: str) -> Program:
    path = str(Path(__file__).with_name("tap_baselines.py"))
    return Program(lambda port, redis_url, config: (sys.executable, "-P", path, name, port, redis_url))


_MAIN = (sys.executable, "-c", "from zzol_relay.cli import main; main()")
SERVE = Program(lambda port, redis_url, config: (*_MAIN, "serve", "--migrate", "--port", port, "--config", config))
BASELINE, ASGI = _baseline("baseline"), _baseline("asgi")


def percentile_ms(
    share: float, latencies: Iterable[tuple[float, float]], since: float = 0.0, until: float = math.inf
) -> float:
    """Return a latency percentile in ms for the messages due between ``since`` and ``until``, or 0 if none were."""
    return 1000 * percentile([took for due, took in latencies if since <= due < until] or [0.0], share)


class Testbed(contextlib.ExitStack):
    """Manages a server process and its players' process. Both are stopped when the ``with`` block exits."""

    def __init__(self, services: Services, program: Program, plan: Plan) -> None:
        super().__init__()
        self.services, self.plan, self.port = services, plan, free_port()
        self._program = program

    def start(self) -> Self:
        """Start both processes, and leave the server suspended (see ``interleaved``)."""
        home = Path(self.enter_context(tempfile.TemporaryDirectory()))
        (home / "relay.toml").write_text(_CONFIG)
        with redis.Redis.from_url(self.services.redis_url) as admin:
            _pin(admin.info("server")["process_id"], alone=False)
        environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("ZZOL_")},
            "ZZOL_DATABASE_URL": self.services.database_url, "ZZOL_REDIS_URL": self.services.redis_url,
            "ZZOL_API_KEY": API_KEY, "ZZOL_TOKEN_KEY": 2 * API_KEY, **self._program.environment,
        }  # fmt: skip
        command = self._program.command(str(self.port), self.services.redis_url, str(home / "relay.toml"))
        log = self.enter_context((home / "log").open("wb"))
        child = ChildProcess(command, env=environment, stdout=log, stderr=STDOUT)
        self.callback(child.end, 15.0)
        self.server = psutil.Process(child.pid)
        self.callback(child.process.send_signal, signal.SIGCONT)
        _pin(child.pid, alone=True)
        self.player_process = self.start_player_process("R")
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not _listens(self.port):
            if child.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the server did not start:\n{tail(home / 'log')}")
            time.sleep(0.05)
        self.server.suspend()
        return self

    def start_player_process(self, name: str) -> Processes:
        player_process = self.enter_context(Processes())
        player_process.start(1, players, self.port, self._program.dialect, name)
        _pin(player_process.pids[0], alone=False)
        return player_process

    def cpu(self) -> float:
        """Return the server's total CPU time in seconds."""
        return sum(self.server.cpu_times()[:2])

    def begin(self, *phases: tuple[float, float]) -> float:
        """Start tapping in (rate, seconds) phases, and return the start time. Call ``end`` to get the results."""
        max_rate = max(rate for rate, _ in phases)
        count = ROOM * math.ceil(min(max_rate, self.plan.most_players) / ROOM)
        self.player_process.ask(("join", count), _TIMEOUT_SECONDS)
        began = time.monotonic() + 0.01
        self.player_process.send(("tap", count, began, phases, 30.0))
        return began

    def end(self) -> Taps:
        taps: Taps = self.player_process.receive(_TIMEOUT_SECONDS)[0]
        return taps

    def warm_up(self) -> None:
        self.begin((self.plan.rate, self.plan.warm_up))
        self.end()

    def cost(self, rate: int = 0) -> Figures:
        """Measure CPU time and latency at ``rate``, which defaults to the plan's rate."""
        plan = self.plan
        _sleep_until(self.begin((rate or plan.rate, plan.lead + plan.seconds)) + plan.lead)
        since, before = time.monotonic(), self.cpu()
        _sleep_until(since + plan.seconds)
        cpu, taps = self.cpu() - before, self.end()
        return {
            "cpu_us_per_tap": 1e6 * cpu / max(1, sum(due >= since for due in taps.sent)),
            "p50_ms": percentile_ms(0.5, taps.seen, since),
            "p99_ms": percentile_ms(0.99, taps.seen, since),
            "missing": taps.missing + taps.surplus,
        }

    def latency_curve(self) -> Curve:
        """Measure latency at increasing rates, until taps fail or the p99 exceeds ``MAX_P99_MS``."""
        plan, found = self.plan, {}
        for rate in plan.rates:
            since = self.begin((rate, plan.lead + plan.seconds / 2)) + plan.lead
            taps = self.end()
            if taps.refused or taps.uncertain or taps.missing:
                break
            found[rate] = Latency(percentile_ms(0.5, taps.seen, since), percentile_ms(0.99, taps.seen, since))
            if found[rate].p99_ms > MAX_P99_MS:
                break
        return found

    def calls(self) -> Figures:
        """Measure the peak throughput and CPU cost of ``/api/publish``."""
        self.player_process.ask(("call", self.plan.lead), _TIMEOUT_SECONDS)
        before = self.cpu()
        calls, seconds = self.player_process.ask(("call", self.plan.seconds / 2), _TIMEOUT_SECONDS)[0]
        return {"calls_per_s": calls / seconds, "cpu_us_per_call": 1e6 * (self.cpu() - before) / calls}


def interleaved(
    testbeds: Mapping[str, Testbed], measure: Callable[[Testbed], _T], rounds: int = 1
) -> dict[str, list[_T]]:
    """Run the servers round-robin. They share a core, so each is frozen while another runs."""

    def run_round(testbed: Testbed) -> _T:
        testbed.server.resume()
        try:
            # Give the server time to run the timers that expired while it was suspended.
            time.sleep(2 * testbed.plan.lead)
            return measure(testbed)
        finally:
            testbed.server.suspend()

    return interleave(
        {name: functools.partial(run_round, testbed) for name, testbed in testbeds.items()}, rounds=rounds, warmup=0
    )


def medians(results: Sequence[Mapping[str, float]]) -> Figures:
    return {key: statistics.median(each[key] for each in results) for key in results[0]}


def ratio(over: Sequence[Figures], under: Sequence[Figures], key: str) -> float:
    """Return the median of the per-round ratios, skipping rounds that were too short to measure."""
    return statistics.median([a[key] / b[key] for a, b in zip(over, under, strict=True) if b[key]] or [0.0])


def median_curve(results: Sequence[Curve]) -> Curve:
    """Return median latencies for the rates that most rounds reached. Unreached rates count as infinitely slow."""
    never = Latency(math.inf, math.inf)
    found = {
        rate: Latency(*map(statistics.median, zip(*(one.get(rate, never) for one in results), strict=True)))
        for rate in max(results, key=len)
    }
    return {rate: latency for rate, latency in found.items() if latency.p99_ms < math.inf}


def highest_rate(curve: Curve, p99_ms: float) -> int:
    """Return the highest rate whose p99 latency is at most ``p99_ms``, or 0 if there is none."""
    return max((rate for rate, latency in curve.items() if latency.p99_ms <= p99_ms), default=0)


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _pin(pid: int, *, alone: bool) -> None:
    """Set the CPU affinity, with the last core reserved for the server. Linux only."""
    if hasattr(os, "sched_getaffinity") and len(cores := sorted(os.sched_getaffinity(0))) > 1:
        os.sched_setaffinity(pid, cores[-1:] if alone else cores[:-1])
