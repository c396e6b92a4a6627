"""Compare moves and joins in the manual's card game with a baseline that uses a hand-written outbox.

CPU time covers the web server, the database and Redis. Both CPU time and statement counts include all background work,
so only one of the two web servers runs at a time.

The games run at 30 moves per second. The benchmark reports CPU time, SQL statements and latency per move and per join.
"""

from __future__ import annotations

import asyncio
import functools
import os
import secrets
import socket
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import NamedTuple

import aiohttp

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.cards_players import MOVES_PER_GAME, Game
from loadtest.bench.probes import cpu_seconds_of, wait_until
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.program import ROOT, RunningProgram
from loadtest.harness.servers import Services
from zzol_relay import migrate
from zzol_relay.embedded import free_port

__all__ = ["BENCHMARK"]

_APPS = {"baseline": ROOT / "loadtest/bench/cards_baseline.py", "relay": ROOT / "docs/examples/cards/app.py"}
_MOVES_PER_SECOND = 30
_STOP_TIMEOUT_SECONDS = 15.0


class _Sizes(NamedTuple):
    games: int
    settle_seconds: float
    """How long to keep measuring after the last reply, to include marking rows and acknowledging events."""


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    sizes = options.choose(_Sizes(games=2, settle_seconds=0.0), _Sizes(games=40, settle_seconds=1.2))
    migrate(services.database_url)
    # No warm-up round is needed, because each round starts and warms up its own server.
    results = interleave(
        {name: functools.partial(_round, name, services, sizes) for name in _APPS}, rounds=rounds, warmup=0
    )
    baseline: dict[str, float] = {}
    relay: dict[str, float] = {}
    for figure in results["baseline"][0]:
        of_baseline = [one[figure] for one in results["baseline"]]
        of_relay = [one[figure] for one in results["relay"]]
        baseline[figure] = statistics.median(of_baseline)
        relay[figure] = statistics.median(of_relay)
        relay[f"{figure.removesuffix('_ms')}_to_baseline"] = median_ratio(of_relay, of_baseline)
    bounds = {"move.cpu_to_baseline": 2.8, "move.statements_to_baseline": 2.5, "join.cpu_to_baseline": 2.4}
    return Results(
        settings={"rounds": rounds, "moves_per_s": _MOVES_PER_SECOND, **sizes._asdict()},
        variants={"relay": relay, "baseline": baseline},
        targets={figure: Target(relay[figure], "at most", bound) for figure, bound in bounds.items()},
    )


def _round(name: str, services: Services, sizes: _Sizes) -> dict[str, float]:
    port = free_port()
    with _web_server(name, services, port) as server:
        return asyncio.run(_drive(port, _Meter(services, server.pid, sizes.settle_seconds), sizes))


@contextmanager
def _web_server(name: str, services: Services, port: int) -> Iterator[RunningProgram]:
    app = _APPS[name]
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "ZZOL_DATABASE_URL": services.database_url.replace("+pymysql", "+asyncmy"),
        "ZZOL_REDIS_URL": services.redis_url,
        "GAME_KEY": secrets.token_hex(32),
        "GAME_TURN_SECONDS": "600",
    }
    # The example finds its static files in the working directory.
    in_its_folder = ["sh", "-c", 'cd "$0" && exec "$@"', str(app.parent)]
    uvicorn = [sys.executable, "-m", "uvicorn", f"{app.stem}:app", "--port", str(port), "--log-level", "warning"]

    def is_listening() -> bool:
        if not server.running:
            raise RuntimeError(f"the web server of {name} has ended: {server.errors[-4000:]}")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with RunningProgram([*in_its_folder, *uvicorn], environment) as server:
        wait_until(f"the web server of {name} listens", is_listening)
        yield server
        # Stop gracefully. A killed relay wouldn't release its leases, leaving the next round's relay less work.
        server.close(_STOP_TIMEOUT_SECONDS)


class _Meter:
    def __init__(self, services: Services, server_pid: int, settle_seconds: float) -> None:
        assert services.database is not None
        self._engine = services.engine
        self._pids = (server_pid, services.database.pid, services.redis.pid)
        self._settle_seconds = settle_seconds

    async def measure(self, step: str, work: Callable[[], Awaitable[list[float]]]) -> dict[str, float]:
        """Return the cost and latency per ``step``. ``work`` performs many such steps and returns their latencies."""
        statements_before = self._statements()
        cpu_before = self._cpu_seconds()
        latencies = await work()
        await asyncio.sleep(self._settle_seconds)
        return {
            f"{step}.cpu_ms": 1000 * (self._cpu_seconds() - cpu_before) / len(latencies),
            f"{step}.statements": (self._statements() - statements_before) / len(latencies),
            f"{step}.p50_ms": 1000 * statistics.median(latencies),
            f"{step}.p95_ms": 1000 * percentile(latencies, 0.95),
        }

    def _cpu_seconds(self) -> float:
        return sum(map(cpu_seconds_of, self._pids))

    def _statements(self) -> int:
        with self._engine.connect() as connection:
            return int(connection.exec_driver_sql("SHOW GLOBAL STATUS LIKE 'Questions'").one()[1])


async def _drive(port: int, meter: _Meter, sizes: _Sizes) -> dict[str, float]:
    unlimited = aiohttp.TCPConnector(limit=0)
    async with (
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", connector=unlimited) as http,
        AsyncExitStack() as exits,
    ):
        warmup, *games = (Game(http, exits, number) for number in range(1 + sizes.games))
        await warmup.join()
        await _play([warmup])
        await asyncio.sleep(sizes.settle_seconds)
        joins = await meter.measure("join", lambda: _join(games))
        moves = await meter.measure("move", lambda: _play(games))
    return moves | joins


async def _join(games: Sequence[Game]) -> list[float]:
    latencies = []
    for game in games:
        latencies += await game.join()
    return latencies


async def _play(games: Sequence[Game]) -> list[float]:
    """Play all games to the end. Moves follow a fixed, staggered schedule, so a slow game doesn't delay the others."""
    started = time.monotonic()
    latencies = []

    async def play_one(position: int, game: Game) -> None:
        for turn in range(MOVES_PER_GAME):
            due = started + (turn * len(games) + position) / _MOVES_PER_SECOND
            await asyncio.sleep(due - time.monotonic())
            latencies.append(await game.move())

    async with asyncio.TaskGroup() as group:
        for position, game in enumerate(games):
            group.create_task(play_one(position, game))
    return latencies


BENCHMARK = Benchmark(
    "cards",
    "what a move and a join of the card game cost",
    _run,
    {"relay": "the card game of the manual", "baseline": "the same game with a hand-made outbox"},
    database_options=("log-bin=binlog", "sync-binlog=1", "binlog-format=ROW"),
)
