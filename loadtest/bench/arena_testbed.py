"""Start the action game's servers, connect simulated players, and measure CPU time and latency.

CPU time covers the server processes and Redis. It excludes the database, which ticks don't use.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import gc
import math
import os
import random
import secrets
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

import uvloop

from loadtest.arena.game import SEATS
from loadtest.arena.players import HubPlayer, Player
from loadtest.bench.probes import cpu_seconds_of, wait_until
from loadtest.harness.measuring import interleave, percentile
from loadtest.harness.program import RunningProgram
from loadtest.harness.servers import Services
from zzol_relay import migrate
from zzol_relay.embedded import free_port

__all__ = ["BASELINE", "FULL", "QUICK", "UVICORN", "WEBSOCKETS", "Plan", "Variant", "compare", "player_figures"]

_JOIN_TIMEOUT_SECONDS = 25.0
_LAST_FRAME_TIMEOUT_SECONDS = 5.0
_STOP_TIMEOUT_SECONDS = 15.0


class Plan(NamedTuple):
    """The workload. Each round warms up for ``lead_seconds``, and is then measured for ``seconds``."""

    rounds: int
    rooms: int
    seconds: float
    lead_seconds: float
    jit_warmup_seconds: float
    ticks_per_second: float = 20
    moves_per_second: float = 15


FULL = Plan(rounds=3, rooms=8, seconds=3.0, lead_seconds=0.7, jit_warmup_seconds=12.0)
QUICK = Plan(rounds=1, rooms=1, seconds=0.5, lead_seconds=0.0, jit_warmup_seconds=0.1)


@dataclasses.dataclass(frozen=True, slots=True)
class Variant:
    """A server to measure. The port, Redis URL, stream name and tick rate are appended to ``command``."""

    command: Sequence[str]
    player: type[Player]
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    processes: int = 1
    """Each room's players are spread over this many server processes."""
    scale: int = 1
    """Multiplies the room count, and divides the tick and move rates, so that the total load stays the same."""
    has_jit: bool = False
    """A server with a JIT is warmed up once and reused, so it must close empty rooms. Others restart every round."""


BASELINE = Variant((sys.executable, "-m", "loadtest.arena.baseline"), Player)
WEBSOCKETS = Variant((sys.executable, "-m", "loadtest.arena.relay", "websockets"), HubPlayer)
UVICORN = Variant((sys.executable, "-m", "loadtest.arena.relay", "uvicorn"), HubPlayer)


def compare(services: Services, variants: Mapping[str, Variant], plan: Plan) -> dict[str, list[dict[str, float]]]:
    """Run the variants in interleaved rounds, and return each variant's measurements for every round."""
    migrate(services.database_url)
    kept: dict[str, _Deployment] = {}

    def run_round(name: str) -> dict[str, float]:
        if name in kept:
            return kept[name].measure(plan.seconds)
        with _Deployment(services, variants[name], plan).running() as deployment:
            return deployment.measure(plan.seconds)

    with ExitStack() as exits:
        for name, variant in variants.items():
            if variant.has_jit:
                kept[name] = exits.enter_context(_Deployment(services, variant, plan).running())
                kept[name].measure(plan.jit_warmup_seconds)
        return interleave({name: functools.partial(run_round, name) for name in variants}, rounds=plan.rounds, warmup=0)


def player_figures(players: Sequence[Player], since: float, until: float, ticks: int) -> dict[str, float]:
    """Return latencies and delivery rates for a period in which each player should have received ``ticks`` frames.

    An unacknowledged move's current age counts as its latency.
    """
    now = time.time()
    latencies = []
    frames = 0
    for player in players:
        waiting = [(sent_at, now - sent_at) for _, sent_at in player.unacknowledged]
        latencies += [took for sent_at, took in player.latencies + waiting if sent_at >= since]
        frames += sum(since <= at < until for at in player.tick_times)
    return {
        "p50_ms": 1000 * percentile(latencies, 0.5),
        "p99_ms": 1000 * percentile(latencies, 0.99),
        "frames_percent": 100 * frames / (ticks * len(players)),
        "inputs_percent": 100 * sum(each.applied for each in players) / sum(each.sent for each in players),
    }


class _Deployment:
    def __init__(self, services: Services, variant: Variant, plan: Plan) -> None:
        self._services = services
        self._variant = variant
        self._lead_seconds = plan.lead_seconds
        self._rooms = plan.rooms * variant.scale
        self._ticks_per_second = plan.ticks_per_second / variant.scale
        self._moves_per_second = plan.moves_per_second / variant.scale
        # Use a new stream, or these servers would take over the previous round's rooms.
        self._stream = f"room{secrets.token_hex(3)}"
        self._programs: dict[int, RunningProgram] = {}

    @contextmanager
    def running(self) -> Iterator[_Deployment]:
        environment = {**os.environ, "ZZOL_DATABASE_URL": self._services.database_url, **self._variant.environment}
        with ExitStack() as exits:
            for _ in range(self._variant.processes):
                port = free_port()
                arguments = (str(port), self._services.redis_url, self._stream, str(self._ticks_per_second))
                self._programs[port] = RunningProgram([*self._variant.command, *arguments], environment)
                # Stop gracefully: a killed relay would keep its leases, leaving less work for the next round's relay.
                exits.callback(self._programs[port].close, _STOP_TIMEOUT_SECONDS)
            wait_until("the game's servers listen", lambda: all(map(self._is_listening, self._programs)))
            yield self

    def measure(self, seconds: float) -> dict[str, float]:
        """Play one round in new rooms, and return its measurements."""
        with ExitStack() as exits:
            # A garbage collection here would look like server latency.
            gc.disable()
            exits.callback(gc.enable)
            figures: dict[str, float] = uvloop.run(self._join_and_play(seconds))
        return figures

    def _is_listening(self, port: int) -> bool:
        if not self._programs[port].running:
            raise RuntimeError(f"a server of the game has ended: {self._errors()}")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def _errors(self) -> str:
        return "\n".join(program.errors[-4000:] for program in self._programs.values())

    def _cpu_seconds(self) -> float:
        pids = [self._services.redis.pid, *(program.pid for program in self._programs.values())]
        return sum(map(cpu_seconds_of, pids))

    async def _join_and_play(self, seconds: float) -> dict[str, float]:
        ports = list(self._programs)
        prefix = f"{self._stream}:{secrets.token_hex(3)}"
        channels = [f"{prefix}{room}" for room in range(self._rooms)]
        players = [self._variant.player(channel, seat) for channel in channels for seat in range(SEATS)]
        with ExitStack() as exits:
            for player in players:
                await player.connect(ports[player.seat % len(ports)])
                exits.callback(player.transport.disconnect)
            try:
                async with asyncio.timeout(_JOIN_TIMEOUT_SECONDS):
                    for player in players:
                        await player.has_frame.wait()
            except TimeoutError:
                raise RuntimeError(f"a player got no frame. The servers logged: {self._errors()}") from None
            return await self._play(players, seconds)

    async def _play(self, players: Sequence[Player], seconds: float) -> dict[str, float]:
        interval = 1 / self._ticks_per_second
        ticks = math.ceil(seconds * self._ticks_per_second)
        # Start and stop measuring midway between ticks, so that the period covers a whole number of ticks.
        since = (math.ceil((time.time() + self._lead_seconds) / interval) + 0.5) * interval
        until = since + ticks * interval
        async with asyncio.TaskGroup() as group:
            for seed, player in enumerate(players):
                group.create_task(player.play(self._moves_per_second, until, random.Random(seed)))
            await asyncio.sleep(since - time.time())
            cpu_before = self._cpu_seconds()
            redis_before = cpu_seconds_of(self._services.redis.pid)
            await asyncio.sleep(until - time.time())
            cpu = self._cpu_seconds() - cpu_before
            redis_cpu = cpu_seconds_of(self._services.redis.pid) - redis_before
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_FRAME_TIMEOUT_SECONDS):
                for player in players:
                    while player.unacknowledged or max(player.tick_times) < until:
                        player.has_frame.clear()
                        await player.has_frame.wait()
        return {
            "cpu_ms_per_room_s": 1000 * cpu / (self._rooms * ticks * interval),
            "cpu_us_per_tick": 1e6 * cpu / (self._rooms * ticks),
            "redis_percent_of_cpu": 100 * redis_cpu / cpu,
            **player_figures(players, since, until, ticks),
        }
