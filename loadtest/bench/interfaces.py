"""Measure what one event costs in each kind of application, since a fast path that needs a plain one helps few users.

A variant combines a *work* with a *setup*, as in ``consume_sentry``. A transaction, handler or ``on_success`` callback
inserts one row, and a task's function does nothing. Consumers are already running when their backlog arrives.

``statements`` includes commits, pings and the application's INSERT, and ``redis_commands`` includes those in scripts.
CPU time covers the application, the database and Redis. No process polls, and the tracers export nothing.
"""

from __future__ import annotations

import functools
import itertools
import os
import statistics
import sys
from typing import Any

import redis

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.interfaces_process import CHANNELS, DATA, STREAMS, channel_of
from loadtest.bench.probes import TIMEOUT, cpu_seconds_of, wait_until
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.program import ROOT, RunningProgram
from loadtest.harness.servers import Services
from zzol_relay import Event, Relay, migrate
from zzol_relay.base.redis.keys import stream_key

__all__ = ["BENCHMARK", "Testbed"]

_WORKS = {
    "consume": "a consumer",
    "success": "a task with on_success",
    "call": "a task",
    "record": "a transaction with an event",
}
_SETUPS = {
    "plain": "SQLAlchemy",
    "korean": "Korean channel names",
    "sentry": "Sentry",
    "opentelemetry": "OpenTelemetry's SQLAlchemy instrumentation",
    "ping": "pool_pre_ping",
    "asyncmy": "an AsyncSession",
    "flask": "Flask-SQLAlchemy",
    "django": "Django",
}
_PROGRAM = ROOT / "loadtest/bench/interfaces_process.py"
_KEY = stream_key("zzol", "job", 0)
_WARMUP_EVENTS = 2 * CHANNELS
_COUNT_STATEMENTS = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Questions', 'Com_admin_commands')"
_COUNT_UNPUBLISHED = "SELECT COUNT(*) FROM zzol_outbox_event WHERE status <> 'PUBLISHED'"

_Figures = dict[str, float]


class Testbed:
    """Measures setups on ``services``, with ``events`` events after the warm-up."""

    def __init__(self, services: Services, events: int) -> None:
        self._services = services
        self._events = events
        self._redis = redis.Redis.from_url(services.redis_url)
        self._names = (f"consumer{number}" for number in itertools.count(1))
        self._entries: dict[str, list[Any]] = {}
        """The stream entries of recorded events, by their first channel. Each consumer gets copies of them."""
        migrate(services.database_url)
        with services.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE bench_effect (id INT AUTO_INCREMENT PRIMARY KEY, n INT)")

    def close(self) -> None:
        """Close the connection to Redis."""
        self._redis.close()

    def measure(self, setup: str, works: tuple[str, ...] = tuple(_WORKS)) -> dict[str, _Figures]:
        """Start the setup's application, and return the figures of each work, for one event."""
        services = self._services
        entries = self._recorded_entries(setup)
        command = [sys.executable, str(_PROGRAM), setup, services.database_url, services.redis_url]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("SENTRY_", "OTEL_"))}
        paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        with RunningProgram(command, inherited | {"PYTHONPATH": paths}) as program:
            return {work: self._measure_work(program, work, entries) for work in works}

    def _measure_work(self, program: RunningProgram, work: str, entries: list[Any]) -> _Figures:
        name = next(self._names)
        _ask(program, f"start {work} {name}")
        if work != "record":
            wait_until("the consumer has a group", lambda: self._group(name) is not None)
        self._run(program, work, name, entries[:_WARMUP_EVENTS])
        before = self._counters(program)
        own = self._run(program, work, name, entries[_WARMUP_EVENTS:])
        after = self._counters(program)
        _ask(program, "stop")
        self._redis.xgroup_destroy(_KEY, name)
        figures = {figure: (after[figure] - before[figure] - own.get(figure, 0)) / self._events for figure in before}
        return figures | {"cpu_ms": figures["application_ms"] + figures["servers_ms"]}

    def _run(self, program: RunningProgram, work: str, name: str, entries: list[Any]) -> _Figures:
        """Run the work until its events are published or acknowledged. Return the commands that this process sent."""
        polls = itertools.count()

        def is_finished() -> bool:
            next(polls)
            return self._count_unpublished() == 0 if work == "record" else self._group(name)["pending"] == 0

        if work != "record":
            pipeline = self._redis.pipeline(transaction=False)
            for fields in entries:
                pipeline.xadd(_KEY, fields)
            pipeline.execute()
        _ask(program, f"run {len(entries)}")
        wait_until("the events are finished", is_finished, 0.05)
        # Each of our queries is followed by the pool's ROLLBACK.
        return {"statements": 2 * next(polls)} if work == "record" else {"redis_commands": len(entries) + next(polls)}

    def _recorded_entries(self, setup: str) -> list[Any]:
        """Record real events, because a consumer checks that an entry has its outbox row."""
        channels = [channel_of("job", setup, number) for number in range(_WARMUP_EVENTS + self._events)]
        if channels[0] not in self._entries:
            self._redis.xtrim(_KEY, 0)
            with Relay(self._services.engine, STREAMS, redis_url=self._services.redis_url) as relay:
                with relay.begin(self._services.engine) as connection:
                    relay.record_all(connection, [Event(channel, "placed", DATA) for channel in channels])
                wait_until("the events are published", lambda: self._count_unpublished() == 0)
            found: Any = self._redis.xrange(_KEY)
            self._entries[channels[0]] = [fields for _, fields in found]
        return self._entries[channels[0]]

    def _group(self, name: str) -> Any:
        groups: Any = self._redis.xinfo_groups(_KEY)
        return next((group for group in groups if group["name"] == name.encode()), None)

    def _count_unpublished(self) -> int:
        with self._services.engine.connect() as connection:
            return int(connection.exec_driver_sql(_COUNT_UNPUBLISHED).scalar_one())

    def _counters(self, program: RunningProgram) -> _Figures:
        services = self._services
        assert services.database is not None
        with services.engine.connect() as connection:
            statements = sum(int(count) for _, count in connection.exec_driver_sql(_COUNT_STATEMENTS))
        statistics_of_redis: Any = self._redis.info("stats")
        return {
            "statements": statements,
            "redis_commands": statistics_of_redis["total_commands_processed"],
            "application_ms": 1000 * cpu_seconds_of(program.pid),
            "servers_ms": 1000 * (cpu_seconds_of(services.database.pid) + cpu_seconds_of(services.redis.pid)),
        }


def _ask(program: RunningProgram, command: str) -> None:
    answers = program.lines.count("done")
    program.send(command)
    program.wait_for_line("done", TIMEOUT, count=answers + 1)


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    events = options.events or options.choose(CHANNELS, 1000)
    testbed = Testbed(services, events)
    # Each round starts and warms up its own processes.
    measures = {setup: functools.partial(testbed.measure, setup) for setup in _SETUPS}
    results = interleave(measures, rounds=rounds, warmup=0)
    testbed.close()
    variants = {}
    for work, setup in itertools.product(_WORKS, _SETUPS):
        of_rounds = [each[work] for each in results[setup]]
        figures = {name: statistics.median(each[name] for each in of_rounds) for name in of_rounds[0]}
        of_plain = [each[work]["cpu_ms"] for each in results["plain"]]
        figures["cpu_to_plain"] = median_ratio([each["cpu_ms"] for each in of_rounds], of_plain)
        variants[f"{work}_{setup}"] = figures
    targets = {}
    for work, setup in itertools.product(("consume", "success"), _SETUPS):
        # Django turns autocommit off and on. The half is for background work, and for a task's check before its calls.
        bound = 6.5 if setup == "django" else 4.5
        targets[f"{work}_{setup}.statements"] = Target(variants[f"{work}_{setup}"]["statements"], "at most", bound)
    return Results(settings={"rounds": rounds, "events_per_round": events}, variants=variants, targets=targets)


BENCHMARK = Benchmark(
    "interfaces",
    "what an event costs with tracers, frameworks and Korean channel names",
    _run,
    {f"{work}_{setup}": f"{_WORKS[work]}, with {_SETUPS[setup]}" for work in _WORKS for setup in _SETUPS},
    groups=tuple(tuple(f"{work}_{setup}" for setup in _SETUPS) for work in _WORKS),
)
