"""What a player's input costs in ``zzol-relay serve``, how many it takes, and what it does with twice as many."""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
import time
from collections.abc import Mapping, Sequence

from sqlalchemy.orm import Session
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from loadtest.bench.benchmark import Aim, Benchmark, Findings, Options
from loadtest.bench.tap_table import ASGI, FLOOR, FULL, QUICK, SERVE, Plan, Program, Table, ms_at
from loadtest.harness.measuring import interleave
from loadtest.harness.servers import Services
from zzol_relay import Relay, Stream

__all__ = ["BENCHMARK", "medians", "ratio", "speed"]

Figures = dict[str, float]

_QUICK_MS, _BEARABLE_MS, _NORMAL_MS = 25.0, 250.0, 100.0


def _run(services: Services, options: Options) -> Findings:
    rounds, plan = options.rounds or options.choose(1, 5), options.choose(QUICK, FULL)
    plan = dataclasses.replace(plan, seconds=options.seconds or plan.seconds)

    def serve() -> Figures:
        with Table(services, SERVE, plan) as table:
            found = table.start().calls() | _speed(table)
            capacity = table.highest_rate(_BEARABLE_MS, found["taps_per_s"]) or plan.rate
            return found | {"capacity_per_s": capacity} | _overload(table, capacity) | _storm(table)

    def asgi() -> Figures:
        with Table(services, ASGI, plan) as table:
            return table.start().calls()

    turns = {"serve": serve, "floor": lambda: speed(services, FLOOR, plan), "asgi": asgi}
    found = interleave(turns, rounds=rounds, warmup=0)
    variants = {name: medians(each) for name, each in found.items()}
    ours = variants["serve"]
    return Findings(
        settings={"rounds": rounds, **dataclasses.asdict(plan)},
        variants=variants,
        aims={
            "cpu_ratio_to_floor": Aim(ratio(found["serve"], found["floor"], "cpu_us_per_tap"), "at most", 1.35),
            "calls_ratio_to_asgi": Aim(ratio(found["serve"], found["asgi"], "calls_per_s"), "at least", 0.7),
            "overload.p99_ms": Aim(ours["overload.p99_ms"], "at most", _BEARABLE_MS),
            "overload.normal_after_s": Aim(ours["overload.normal_after_s"], "at most", 2.0),
            "storm.p99_ms": Aim(ours["storm.p99_ms"], "at most", _BEARABLE_MS),
            "missing": Aim(
                sum(value for each in found["serve"] for key, value in each.items() if "missing" in key), "at most", 0
            ),
        },
        figures={key: ours[key] for key in ("cpu_us_per_tap", "taps_per_s", "calls_per_s")},
    )


def speed(services: Services, program: Program, plan: Plan) -> Figures:
    """One turn of a server: the cost of a tap, and the most taps a second with a p99 of 25 ms."""
    with Table(services, program, plan) as table:
        return _speed(table.start())


def medians(turns: Sequence[Mapping[str, float]]) -> Figures:
    return {key: statistics.median(each[key] for each in turns) for key in turns[0]}


def ratio(over: Sequence[Mapping[str, float]], under: Sequence[Mapping[str, float]], key: str) -> float:
    """The median of the ratios, turn by turn. Turns that were too short to measure are left out."""
    return statistics.median([a[key] / b[key] for a, b in zip(over, under, strict=True) if b[key]] or [0.0])


def _speed(table: Table) -> Figures:
    return table.cost() | {"taps_per_s": table.highest_rate(_QUICK_MS)}


def _overload(table: Table, capacity: float) -> Figures:
    """Twice the capacity, between two stretches at a quarter of it. Events are recorded and clients knock meanwhile."""
    plan, services = table.plan, table.services
    seconds, knocks, memory = 2 * plan.seconds, [], []
    with Relay(services.engine, [Stream(name="room")], redis_url=services.redis_url, worker=False) as relay:
        phases = (capacity / 4, plan.warm_up), (2 * capacity, seconds), (capacity / 4, plan.seconds)
        start = table.begin(*phases) + plan.warm_up
        time.sleep(plan.warm_up)
        while not knocks or time.monotonic() < start + seconds:
            with Session(services.engine) as session, session.begin():
                relay.record(session, "room:R0", "scored", {"recorded": time.monotonic()})
            knocks.append(_is_refused(table.port))
            memory.append(table.server.memory_info().rss / 2**20)
            time.sleep(0.1)
        taps, end = table.end(), start + seconds
    sent = sum(start <= due < end for due in taps.sent)
    troubles = [*taps.refused, *(due for due, took in taps.seen if took > _NORMAL_MS / 1000)]
    return {
        "overload.accepted_per_s": (sent - len(taps.refused)) / seconds,
        "overload.refused_per_s": len(taps.refused) / seconds,
        "overload.p99_ms": ms_at(0.99, taps.seen, start + plan.warm_up, end),
        "overload.first_second_p99_ms": ms_at(0.99, taps.seen, start, start + plan.warm_up),
        "overload.recorded_p99_ms": ms_at(0.99, taps.recorded, start + plan.warm_up),
        "overload.connections_refused": statistics.mean(knocks),
        "overload.second_half_growth_mib": memory[-1] - memory[len(memory) // 2],
        "overload.normal_after_s": max([end, *troubles]) - end,
        "overload.missing": abs(taps.missing),
    }


def _is_refused(port: int) -> bool:
    with (
        contextlib.suppress(InvalidStatus),
        connect(f"ws://127.0.0.1:{port}/connection/websocket", proxy=None, open_timeout=60),
    ):
        return False
    return True


def _storm(table: Table) -> Figures:
    """Very many clients connect at once, while the players tap at the plan's rate."""
    plan, others = table.plan, table.another_crowd("S")
    others.ask(("join", 0), 60.0)
    began = table.begin((plan.rate, 3 * plan.seconds))
    seconds, failed = others.ask(("join", plan.storm, plan.storm), 300.0)[0]
    taps = table.end()
    return {
        "storm.seconds": seconds,
        "storm.failed_attempts": failed,
        "storm.p99_ms": ms_at(0.99, taps.seen, began, began + seconds),
        "storm.refused_taps": len(taps.refused),
        "storm.missing": abs(taps.missing),
    }


BENCHMARK = Benchmark(
    "taps",
    "players' input and the HTTP API: CPU, the highest rate, and overload",
    _run,
    {
        "serve": "zzol-relay serve, with its poller and metrics",
        "floor": "the least that Python needs for a tap: picows, no tokens, limits or failures",
        "asgi": "a bare ASGI function with one XADD of redis-py; uvicorn with httptools",
    },
)
