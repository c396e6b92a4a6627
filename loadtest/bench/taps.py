"""Measure player input (taps) in ``zzol-relay serve``: its cost, peak throughput, and behavior at twice that rate."""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
import time

from sqlalchemy.orm import Session
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.tap_testbed import (
    ASGI,
    BASELINE,
    FULL,
    MAX_P99_MS,
    QUICK,
    SERVE,
    TARGET_P99_MS,
    Figures,
    Testbed,
    highest_rate,
    interleaved,
    median_curve,
    medians,
    percentile_ms,
    ratio,
)
from loadtest.harness.servers import Services
from zzol_relay import Relay, Stream
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_NORMAL_MS = 100.0


def _run(services: Services, options: Options) -> Results:
    rounds, plan = options.rounds or options.choose(1, 5), options.choose(QUICK, FULL)
    plan = dataclasses.replace(plan, seconds=options.seconds or plan.seconds, warm_up=2 * plan.lead)
    with contextlib.ExitStack() as stack:
        serve, baseline, asgi = (
            stack.enter_context(Testbed(services, each, plan)).start() for each in (SERVE, BASELINE, ASGI)
        )
        calls = interleaved({"serve": serve, "asgi": asgi}, Testbed.calls, rounds)
        tapped = {"serve": serve, "baseline": baseline}
        interleaved(tapped, Testbed.warm_up)
        costs = interleaved(tapped, Testbed.cost, rounds)
        serve.server.resume()
        curve = median_curve([_after_cooldown(serve).latency_curve() for _ in range(rounds)])
        capacity = highest_rate(curve, MAX_P99_MS) or plan.rate
        overloads = [_overload(_after_cooldown(serve), capacity) for _ in range(rounds)]
        leavers = serve.start_player_process("L")
        departures = [_departure(_after_cooldown(serve), leavers) for _ in range(rounds)]
        storm = _storm(_after_cooldown(serve))
    ours = {
        **medians(calls["serve"]), **medians(costs["serve"]), "taps_per_s": highest_rate(curve, TARGET_P99_MS),
        "capacity_per_s": capacity, **medians(overloads), **medians(departures), **storm,
    }  # fmt: skip
    all_rounds = (*costs["serve"], *overloads, *departures, storm)
    missing = sum(each[key] for each in all_rounds for key in each if "missing" in key)
    return Results(
        settings={"rounds": rounds, **dataclasses.asdict(plan)},
        variants={"serve": ours, "baseline": medians(costs["baseline"]), "asgi": medians(calls["asgi"])},
        targets={
            "cpu_ratio_to_baseline": Target(ratio(costs["serve"], costs["baseline"], "cpu_us_per_tap"), "at most", 2.6),
            "calls_ratio_to_asgi": Target(ratio(calls["serve"], calls["asgi"], "calls_per_s"), "at least", 0.5),
            "overload.p99_ms": Target(ours["overload.p99_ms"], "at most", MAX_P99_MS),
            "overload.first_second_p99_ms": Target(ours["overload.first_second_p99_ms"], "at most", 2 * MAX_P99_MS),
            "overload.normal_after_s": Target(ours["overload.normal_after_s"], "at most", 2.0),
            "leave.longest_wait_ms": Target(ours["leave.longest_wait_ms"], "at most", _NORMAL_MS),
            "storm.p99_ms": Target(ours["storm.p99_ms"], "at most", MAX_P99_MS),
            "missing": Target(missing, "at most", 0),
        },
        figures={key: ours[key] for key in ("cpu_us_per_tap", "taps_per_s", "calls_per_s")},
    )


def _after_cooldown(testbed: Testbed) -> Testbed:
    """Wait for the overload state to end, which happens one second after the last refusal."""
    time.sleep(5 * testbed.plan.lead)
    return testbed


def _overload(testbed: Testbed, capacity: float) -> Figures:
    """Measure the server at twice its capacity, while also recording events and connecting new clients.

    Before and after the overload, the load is a quarter of the capacity.
    """
    plan, services = testbed.plan, testbed.services
    seconds = 2 * plan.seconds
    connects_refused: list[bool] = []
    memory: list[float] = []
    with Relay(services.engine, [Stream(name="room")], redis_url=services.redis_url, worker=False) as relay:
        phases = (capacity / 4, plan.lead), (2 * capacity, seconds), (capacity / 4, plan.seconds)
        start = testbed.begin(*phases) + plan.lead
        time.sleep(plan.lead)
        while not connects_refused or time.monotonic() < start + seconds:
            with Session(services.engine) as session, session.begin():
                relay.record(session, "room:R0", "scored", {"recorded": time.monotonic()})
            connects_refused.append(_is_refused(testbed.port))
            memory.append(testbed.server.memory_info().rss / 2**20)
            time.sleep(0.1)
        taps, end = testbed.end(), start + seconds
    noticed, sent = start + min(1.0, seconds / 2), sum(start <= due < end for due in taps.sent)
    degraded_at = [*taps.refused, *(due for due, took in taps.seen if took > _NORMAL_MS / 1000)]
    return {
        "overload.accepted_per_s": (sent - len(taps.refused)) / seconds,
        "overload.refused_per_s": len(taps.refused) / seconds,
        "overload.p99_ms": percentile_ms(0.99, taps.seen, noticed, end),
        "overload.first_second_p99_ms": percentile_ms(0.99, taps.seen, start, noticed),
        "overload.recorded_p99_ms": percentile_ms(0.99, taps.recorded, noticed),
        "overload.connections_refused": statistics.mean(connects_refused),
        "overload.second_half_growth_mib": memory[-1] - memory[len(memory) // 2],
        "overload.normal_after_s": max([end, *degraded_at]) - end,
        "overload.uncertain": taps.uncertain,
        "overload.missing": taps.missing + taps.surplus,
    }


def _is_refused(port: int) -> bool:
    with (
        contextlib.suppress(InvalidStatus),
        connect(f"ws://127.0.0.1:{port}/connection/websocket", proxy=None, open_timeout=60),
    ):
        return False
    return True


def _departure(testbed: Testbed, leavers: Processes) -> Figures:
    """Measure taps at the plan's rate while many other clients disconnect at once."""
    plan = testbed.plan
    leavers.ask(("join", plan.storm // 2), 300.0)
    testbed.begin((plan.rate, plan.lead + plan.seconds))
    time.sleep(plan.lead)
    began = time.monotonic()
    leavers.ask(("leave",), 60.0)
    taps = testbed.end()
    return {
        "leave.longest_wait_ms": percentile_ms(1.0, taps.seen, began),
        "leave.refused_taps": len(taps.refused),
        "leave.missing": taps.missing + taps.surplus,
    }


def _storm(testbed: Testbed) -> Figures:
    """Measure taps at the plan's rate while many other clients connect at once."""
    plan, others = testbed.plan, testbed.start_player_process("S")
    others.ask(("join", 0), 60.0)
    began = testbed.begin((plan.rate, plan.storm_seconds))
    seconds, failed, outside = others.ask(("storm", plan.storm, plan.storm_seconds), 300.0)[0]
    taps = testbed.end()
    return {
        "storm.seconds": seconds,
        "storm.failed_attempts": failed,
        "storm.not_connected": outside,
        "storm.p99_ms": percentile_ms(0.99, taps.seen, began, began + seconds),
        "storm.refused_taps": len(taps.refused),
        "storm.missing": taps.missing + taps.surplus,
    }


BENCHMARK = Benchmark(
    "taps",
    "players' input and the HTTP API: CPU, the highest rate, and overload",
    _run,
    {
        "serve": "zzol-relay serve, with its poller and metrics",
        "baseline": "the least that Python needs for a tap: picows, no tokens, limits or failures",
        "asgi": "a bare ASGI function with one XADD of redis-py; uvicorn with httptools",
    },
)
