"""A server on a core of its own with players who tap, and what can be measured with them."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from subprocess import STDOUT
from typing import Self

import psutil
import redis

from loadtest.bench.tap_players import API_KEY, CENTRIFUGE, ROOM, Dialect, Taps, players
from loadtest.harness.measuring import percentile
from loadtest.harness.processes import Processes
from loadtest.harness.servers import Services
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess, tail

__all__ = ["ASGI", "FLOOR", "FULL", "QUICK", "SERVE", "Plan", "Program", "Table", "ms_at"]

_PATIENCE = 120.0
_CONFIG = 'limits = {connections = 20000}\nstreams = {room = {subscribe = "anyone", publish = "anyone"}}\n'


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """``rate`` is the taps a second at which CPU is measured. A ``step`` of the search for the highest rate takes so
    many seconds. The search stops at ``most_rate``, and narrows its result ``halvings`` times."""

    rate: float
    seconds: float
    warm_up: float
    step: float
    halvings: int
    most_rate: float
    most_players: int
    storm: int


FULL = Plan(1000, 5.0, 1.0, 2.0, 3, 30_000, 5000, 10_000)
QUICK = Plan(100, 0.3, 0.1, 0.2, 0, 150, 50, 20)


@dataclasses.dataclass(frozen=True, slots=True)
class Program:
    """``command`` takes a port, the URL of Redis, and a file with the configuration of ``zzol-relay serve``."""

    command: Callable[[str, str, str], Sequence[str]]
    dialect: Dialect = CENTRIFUGE
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)


def _baseline(name: str) -> Program:
    path = str(Path(__file__).with_name("tap_baselines.py"))
    return Program(lambda port, redis_url, config: (sys.executable, "-P", path, name, port, redis_url))


_MAIN = (sys.executable, "-c", "from zzol_relay.cli import main; main()")
SERVE = Program(lambda port, redis_url, config: (*_MAIN, "serve", "--migrate", "--port", port, "--config", config))
FLOOR, ASGI = _baseline("floor"), _baseline("asgi")


def ms_at(share: float, latencies: Iterable[tuple[float, float]], since: float = 0.0, until: float = math.inf) -> float:
    """A percentile of what was due in this time; 0 if nothing was."""
    return 1000 * percentile([took for due, took in latencies if since <= due < until] or [0.0], share)


class Table(contextlib.ExitStack):
    """Starts the server and the process of its players. Leaving the ``with`` block ends them."""

    def __init__(self, services: Services, program: Program, plan: Plan) -> None:
        super().__init__()
        self.services, self.plan, self.port = services, plan, free_port()
        self._program = program

    def start(self) -> Self:
        home = Path(self.enter_context(tempfile.TemporaryDirectory()))
        (home / "relay.toml").write_text(_CONFIG)
        with redis.Redis.from_url(self.services.redis_url) as admin:
            admin.flushall()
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
        _pin(child.pid, alone=True)
        self.crowd = self.another_crowd("R")
        deadline = time.monotonic() + _PATIENCE
        while not _listens(self.port):
            if child.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the server did not start:\n{tail(home / 'log')}")
            time.sleep(0.05)
        return self

    def another_crowd(self, name: str) -> Processes:
        crowd = self.enter_context(Processes())
        crowd.start(1, players, self.port, self._program.dialect, name)
        _pin(crowd.pids[0], alone=False)
        return crowd

    def cpu(self) -> float:
        """The seconds that the server has used."""
        return sum(self.server.cpu_times()[:2])

    def begin(self, *phases: tuple[float, float]) -> float:
        """Let players tap at these rates, each for its seconds. Returns when they begin. ``end`` has the result."""
        most = max(rate for rate, _ in phases)
        count = ROOM * math.ceil(min(most, self.plan.most_players) / ROOM)
        self.crowd.ask(("join", count), _PATIENCE)
        began = time.monotonic() + 0.01
        self.crowd.send(("tap", count, began, phases, 30.0))
        return began

    def end(self) -> Taps:
        taps: Taps = self.crowd.receive(_PATIENCE)[0]
        return taps

    def cost(self) -> dict[str, float]:
        """CPU and latency at the plan's rate."""
        plan = self.plan
        _sleep_until(self.begin((plan.rate, plan.warm_up + plan.seconds)) + plan.warm_up)
        since, before = time.monotonic(), self.cpu()
        _sleep_until(since + plan.seconds)
        cpu, taps = self.cpu() - before, self.end()
        return {
            "cpu_us_per_tap": 1e6 * cpu / max(1, sum(due >= since for due in taps.sent)),
            "p50_ms": ms_at(0.5, taps.seen, since),
            "p99_ms": ms_at(0.99, taps.seen, since),
            "missing": abs(taps.missing),
        }

    def highest_rate(self, p99_ms: float, known: float = 0.0) -> float:
        """The most taps a second that all arrive with this p99. ``known`` is a rate that does."""
        plan = self.plan

        def holds(rate: float) -> bool:
            since = self.begin((rate, plan.warm_up + plan.step)) + plan.warm_up
            taps = self.end()
            if taps.refused:
                time.sleep(plan.step)
            return not taps.refused and not taps.missing and ms_at(0.99, taps.seen, since) <= p99_ms

        good, bad = known, 1.5 * known or plan.rate
        # One hiccup of the machine must not end the search early.
        while bad <= plan.most_rate and (holds(bad) or holds(bad)):
            good, bad = bad, 1.5 * bad
        for _ in range(plan.halvings):
            middle = (good + bad) / 2
            good, bad = (middle, bad) if holds(middle) else (good, middle)
        return good

    def calls(self) -> dict[str, float]:
        """Calls of ``/api/publish``, as fast as they are answered."""
        self.crowd.ask(("call", self.plan.warm_up), _PATIENCE)
        before = self.cpu()
        calls, seconds = self.crowd.ask(("call", self.plan.seconds), _PATIENCE)[0]
        return {"calls_per_s": calls / seconds, "cpu_us_per_call": 1e6 * (self.cpu() - before) / calls}


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _pin(pid: int, *, alone: bool) -> None:
    """The last core is the server's. Only Linux can do this."""
    if hasattr(os, "sched_getaffinity") and len(cores := sorted(os.sched_getaffinity(0))) > 1:
        os.sched_setaffinity(pid, cores[-1:] if alone else cores[:-1])
