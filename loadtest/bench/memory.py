"""How much a worker's memory grows while it publishes a long backlog, and how much storage an event takes."""

from __future__ import annotations

import resource
import statistics
import time
from multiprocessing.connection import Connection
from typing import Any

import psutil
import redis
from sqlalchemy import Engine, text

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.outbox_rows import Rows, replace_rows, require_published_once
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, TelemetryEvent
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.loadtest.processes import Processes
from zzol_relay.telemetry import Settled

__all__ = ["BENCHMARK"]

_MIB = 1024 * 1024


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or 1
    rows = Rows(options.events or options.choose(1_000, 1_000_000), Status.PENDING)
    tables = create_tables(services.engine)
    found: list[dict[str, float]] = []
    with redis.Redis.from_url(services.redis_url) as admin:
        for _ in range(rounds):
            admin.flushdb()
            replace_rows(services.engine, tables, rows)
            with Processes() as worker:
                worker.start(1, _worker, services.database_url, services.redis_url)
                worker.receive(60.0)
                found += worker.ask("go", 900.0)
            require_published_once(services.engine, tables, admin, stream_keys("zzol", "room", rows.shards))
        filled = _redis_bytes(admin)
        admin.flushdb()
        entry_bytes = (filled - _redis_bytes(admin)) / rows.count
    row_bytes = _table_bytes(services.engine, tables.outbox.name, tables.channel.name) / rows.count
    _mark_all_as_handled(services.engine, tables)
    inbox_bytes = _table_bytes(services.engine, tables.inbox.name) / rows.count
    figures = {name: statistics.median(one[name] for one in found) for name in found[0]}
    figures["per_s"] = rows.count / figures["seconds"]
    return Results(
        settings={
            "rounds": rounds,
            "rows": rows.count,
            "channels": rows.count // rows.each,
            "batch_rows": 500,
            "shards": rows.shards,
        },
        variants={"worker": figures},
        targets={"rss_growth_mib": Target(max(one["rss_growth_mib"] for one in found), "at most", 20.0)},
        figures={
            "per_s": figures["per_s"],
            "row_bytes": row_bytes,
            "inbox_bytes": inbox_bytes,
            "entry_bytes": entry_bytes,
        },
    )


def _mark_all_as_handled(engine: Engine, tables: Tables) -> None:
    """Insert the inbox rows that one consumer would write by handling every event in the outbox."""
    handled = text(
        f"INSERT INTO {tables.inbox.name} (consumer, event_id, channel, sequence, outcome, processed_at)"
        f" SELECT 'results', event_id, channel, sequence, 'applied', created_at FROM {tables.outbox.name} ORDER BY id"
    )
    with engine.begin() as connection:
        connection.execute(text(f"TRUNCATE TABLE {tables.inbox.name}"))
        connection.execute(handled)


def _redis_bytes(client: redis.Redis) -> int:
    memory: Any = client.info("memory")
    return int(memory["used_memory"])


def _table_bytes(engine: Engine, *names: str) -> int:
    """Return the total size of the named tables, including indexes."""
    size = text(
        "SELECT data_length + index_length FROM information_schema.tables"
        " WHERE table_schema = DATABASE() AND table_name = :name"
    )
    with engine.begin() as connection:
        connection.execute(text(f"ANALYZE TABLE {', '.join(names)}")).all()
        return sum(int(connection.execute(size, {"name": name}).scalar_one()) for name in names)


def _worker(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    process = psutil.Process()
    resident: list[int] = []

    def observe(event: TelemetryEvent) -> None:
        # Sample at the end of each batch, while the batch is still in memory.
        if isinstance(event, Settled):
            resident.append(process.memory_info().rss)

    with Relay(database_url, redis_url=redis_url, worker=False, observers=[observe]) as relay:
        pipe.send("ready")
        pipe.recv()
        started = time.perf_counter()
        relay.run_once()
        seconds = time.perf_counter() - started
    pipe.send({
        "rss_growth_mib": (max(resident) - resident[0]) / _MIB,
        "rss_first_mib": resident[0] / _MIB,
        "rss_peak_mib": max(resident) / _MIB,
        # The peak according to the OS, which includes startup and the middle of a batch.
        "rss_highest_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
        "seconds": seconds,
    })  # fmt: skip


BENCHMARK = Benchmark(
    "memory",
    "a worker's memory over a long backlog, and the room that an event takes",
    _run,
    {"worker": "one worker's process, Relay.run_once() until nothing is due"},
)
