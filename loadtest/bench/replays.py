"""Compare how fast a consumer handles replayed dead letters with how fast it handles the same events live.

Both sides use default settings, and are timed from the first handler call until the last one.
"""

from __future__ import annotations

import functools
import itertools
import statistics
import threading
import time
from typing import NamedTuple

from sqlalchemy.orm import Session

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.consume import Backlog, save_result
from loadtest.bench.probes import TIMEOUT
from loadtest.harness.measuring import interleave, median_ratio
from loadtest.harness.servers import Services, create_tables
from zzol_relay import InboundEvent, Relay, Settings, Stream

__all__ = ["BENCHMARK"]

_MODES = {"own": None, "shared": False}
"""The consumer's ``own_transaction`` in each mode."""
_LEAST_RATIO = {"own": 0.35, "shared": 0.45}


class _Round(NamedTuple):
    per_s: float
    statements: float
    cpu_ms: float
    """The CPU time of this process for each event, without that of the servers."""


def _statements(services: Services) -> int:
    with services.engine.connect() as connection:
        return int(connection.exec_driver_sql("SHOW GLOBAL STATUS LIKE 'Questions'").one()[1])


def _round(services: Services, backlog: Backlog, mode: str, side: str) -> _Round:
    if side == "live":
        backlog.reset()
    else:
        backlog.reset_as_replays()
    settings = Settings.load({}, redis_url=services.redis_url)
    relay = Relay(services.engine, [Stream(name="results", groups=True)], settings=settings, worker=False)
    calls = itertools.count(1)
    readings: list[tuple[float, int, float]] = []
    finished = threading.Event()

    @relay.consumer("results", stream="results", own_transaction=_MODES[mode])
    def handle(session: Session, event: InboundEvent) -> None:
        save_result(session, event)
        number = next(calls)
        if number in (1, backlog.events):
            readings.append((time.perf_counter(), _statements(services), time.process_time()))
        if number == backlog.events:
            finished.set()

    with relay:
        finished.wait(TIMEOUT + backlog.events / 50)
    if backlog.results() != backlog.events:
        raise RuntimeError(f"the consumer has handled {backlog.results()} of {backlog.events} events ({mode}, {side})")
    seconds, statements, cpu = (
        (last - first) / (backlog.events - 1) for first, last in zip(*sorted(readings), strict=True)
    )
    return _Round(1 / seconds, statements, 1000 * cpu)


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    tables = create_tables(services.engine)
    backlog = Backlog(services.engine, tables, services.redis_url, options.events or options.choose(120, 3_000))
    results = interleave(
        {
            f"{mode}_{side}": functools.partial(_round, services, backlog, mode, side)
            for mode in _MODES
            for side in ("live", "replays")
        },
        rounds=rounds,
        warmup=0,
    )
    backlog.close()
    rates = {name: [each.per_s for each in of_name] for name, of_name in results.items()}
    return Results(
        settings={"rounds": rounds, "events_per_round": backlog.events},
        variants={
            name: dict(zip(_Round._fields, map(statistics.median, zip(*of_name, strict=True)), strict=True))
            for name, of_name in results.items()
        },
        targets={
            f"{mode}_to_live": Target(median_ratio(rates[f"{mode}_replays"], rates[f"{mode}_live"]), "at least", bound)
            for mode, bound in _LEAST_RATIO.items()
        },
    )


BENCHMARK = Benchmark(
    "replays",
    "how fast a consumer handles replayed dead letters, compared with live events",
    _run,
    {
        "own_live": "live events, each in its own transaction",
        "own_replays": "replays, each in its own transaction",
        "shared_live": "live events, with own_transaction=False",
        "shared_replays": "replays, with own_transaction=False",
    },
)
