"""The ``AsyncSession`` variants of ``bench commit``, for each installed async driver."""

from __future__ import annotations

import asyncio
import functools
import importlib.util
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import NamedTuple

import redis.asyncio
from sqlalchemy import Table
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from loadtest.bench.benchmark import Results, Target
from loadtest.bench.commit_work import (
    COUNT_UP,
    MarkedRows,
    entry_of,
    insert_plain_row,
    plain_row,
    result_row,
    round_finished,
)
from loadtest.bench.game_events import GameEvents
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.servers import Services
from zzol_relay import Relay, Stream

_TASKS = 16
_DRIVERS = ("asyncmy", "aiomysql")
VARIANTS = {
    f"{name}_{driver}": f"{name} through an AsyncSession with {driver}, if it is installed"
    for driver in _DRIVERS
    for name in ("round_trips", "relay")
}


class _RoundTrips:
    """The baseline: inserts the application's row and a plain outbox row, and makes the relay's two round trips."""

    def __init__(self, engine: AsyncEngine, outbox: Table, client: redis.asyncio.Redis) -> None:
        self._engine = engine
        self._insert = insert_plain_row(outbox)
        self._client = client
        self._events = GameEvents()

    async def transact(self) -> None:
        room, number = self._events.next_round()
        row = plain_row(room, number)
        async with AsyncSession(self._engine) as session, session.begin():
            session.add(result_row(room, number))
            connection = await session.connection()
            await connection.exec_driver_sql(COUNT_UP, (row["channel"],))
            await connection.execute(self._insert, row)
        await self._client.xadd(row["stream_key"], entry_of(row))

    def wait(self, transactions: int) -> None:
        """Do nothing: this variant has no background work."""


class _WithRelay:
    def __init__(self, engine: AsyncEngine, relay: Relay) -> None:
        self._engine = engine
        self._relay = relay
        self._events = GameEvents()
        self.wait = MarkedRows(relay).wait

    async def transact(self) -> None:
        room, number = self._events.next_round()
        async with AsyncSession(self._engine) as session, session.begin():
            session.add(result_row(room, number))
            await self._relay.arecord(session, round_finished(room, number))


class _Round(NamedTuple):
    """The results of one round. ``alone_ms`` has the latencies of a single task; the rest is for concurrent tasks."""

    alone_ms: list[float]
    per_s: float
    cpu_us: float


async def _sequential_latencies(transact: Callable[[], Awaitable[None]], count: int) -> list[float]:
    times = []
    for _ in range(count):
        started = time.perf_counter()
        await transact()
        times.append((time.perf_counter() - started) * 1000)
    return times


async def _play_round(variant: _RoundTrips | _WithRelay, count: int) -> _Round:
    alone = await _sequential_latencies(variant.transact, count)
    variant.wait(count)
    for_each = max(1, count // 4)
    total = for_each * _TASKS
    started = time.perf_counter()
    cpu_before = time.process_time()
    await asyncio.gather(*(_sequential_latencies(variant.transact, for_each) for _ in range(_TASKS)))
    took = time.perf_counter() - started
    # Include the CPU time spent marking rows as published in the background.
    variant.wait(total)
    return _Round(alone, total / took, (time.process_time() - cpu_before) / total * 1e6)


def measure(services: Services, outbox: Table, streams: list[Stream], *, rounds: int, count: int) -> Results:
    """Measure the async variants.

    The baseline writes to the ``outbox`` table. Each round runs ``count`` transactions in a single task, followed by a
    larger number spread over concurrent tasks.
    """
    drivers = [each for each in _DRIVERS if importlib.util.find_spec(each)]
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=_fastest_loop()))
        client = redis.asyncio.Redis.from_url(services.redis_url)
        stack.callback(lambda: runner.run(client.aclose()))
        variants: dict[str, _RoundTrips | _WithRelay] = {}
        for driver in drivers:
            engine = create_async_engine(services.engine.url.set(drivername=f"mysql+{driver}"), pool_size=_TASKS)
            stack.callback(runner.run, engine.dispose())
            relay = stack.enter_context(Relay(engine, streams, redis_url=services.redis_url, mode="hybrid"))
            variants[f"round_trips_{driver}"] = _RoundTrips(engine, outbox, client)
            variants[f"relay_{driver}"] = _WithRelay(engine, relay)

        def play(variant: _RoundTrips | _WithRelay) -> _Round:
            return runner.run(_play_round(variant, count))

        played = interleave({name: functools.partial(play, each) for name, each in variants.items()}, rounds=rounds)
    return _results(played, drivers)


def _fastest_loop() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return a factory for the event loop that uvicorn would choose."""
    module = importlib.import_module("uvloop" if importlib.util.find_spec("uvloop") else "asyncio")
    new_loop: Callable[[], asyncio.AbstractEventLoop] = module.new_event_loop
    return new_loop


def _results(played: dict[str, list[_Round]], drivers: list[str]) -> Results:
    p50 = {name: [statistics.median(one.alone_ms) for one in rounds] for name, rounds in played.items()}
    cpu = {name: [one.cpu_us for one in rounds] for name, rounds in played.items()}
    targets = {}
    for driver in drivers:
        for figure, values in {"delay": p50, "cpu": cpu}.items():
            ratio = median_ratio(values[f"relay_{driver}"], values[f"round_trips_{driver}"])
            targets[f"{driver}.{figure}_ratio_to_round_trips"] = Target(ratio, "at most", 1.6)
    variants = {
        name: {
            "p50_ms": statistics.median(p50[name]),
            "p99_ms": percentile([value for one in rounds for value in one.alone_ms], 0.99),
            "tasks_per_s": statistics.median(one.per_s for one in rounds),
            "tasks_cpu_us": statistics.median(cpu[name]),
        }
        for name, rounds in played.items()
    }
    return Results(settings={"tasks": _TASKS}, variants=variants, targets=targets)
