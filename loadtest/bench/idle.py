"""Count the SQL statements of a relay that has nothing to do, with default settings and no stored procedures."""

from __future__ import annotations

import time

from sqlalchemy import Connection

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.harness.servers import Services
from zzol_relay import Relay, Settings, Stream, migrate

__all__ = ["BENCHMARK"]


def _statements(connection: Connection) -> int:
    return int(connection.exec_driver_sql("SHOW GLOBAL STATUS LIKE 'Questions'").one()[1])


def _run(services: Services, options: Options) -> Results:
    seconds = options.seconds or options.choose(0.5, 60.0)
    migrate(services.database_url)
    settings = Settings.load({}, redis_url=services.redis_url)
    with Relay(services.engine, [Stream(name="room", shards=4)], settings=settings), services.engine.connect() as ours:
        # Leave out the checks at startup.
        time.sleep(options.choose(0.0, 3.0))
        before = _statements(ours)
        time.sleep(seconds)
        per_second = (_statements(ours) - before - 1) / seconds
    return Results(
        settings={"seconds": seconds},
        variants={"relay": {"statements_per_s": per_second}},
        targets={"statements_per_s": Target(per_second, "at most", 15)},
    )


BENCHMARK = Benchmark(
    "idle_relay",
    "how many SQL statements an idle relay runs in a second",
    _run,
    {"relay": "an embedded relay that polls, without the stored procedures"},
)
