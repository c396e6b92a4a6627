"""How fast one worker publishes a backlog, compared with a plain poller without any guarantees."""

from __future__ import annotations

import importlib.util
import time
import uuid
from typing import Any

import pymysql
import redis
from sqlalchemy import Engine, create_engine, text

from loadtest.bench import drain_faults
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.outbox_rows import Rows, replace_rows, require_published_once
from loadtest.harness.measuring import interleave, median_ratio, rates_of
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Settings, Stream
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.redis.keys import stream_keys

__all__ = ["BENCHMARK"]

_BATCH = 500
_SHARDS = 4


class _BarePoller:
    """The minimal poller: claim, publish and mark in batches."""

    def __init__(self, database_url: str, redis_url: str, outbox: str) -> None:
        # SQLAlchemy reads the URL and opens the connection. Everything else is plain PyMySQL.
        self._engine = create_engine(database_url, isolation_level="READ COMMITTED")
        self._pooled = self._engine.raw_connection()
        connection = self._pooled.driver_connection
        assert isinstance(connection, pymysql.Connection)
        self._connection = connection
        self._client = redis.Redis.from_url(redis_url)
        self._claim = (
            "SELECT id, event_id, stream_key, event_type, channel, sequence, occurred_at, payload"
            f" FROM {outbox} WHERE status = 'PENDING' AND due_at <= UTC_TIMESTAMP(6) ORDER BY due_at, id"
            f" LIMIT {_BATCH} FOR UPDATE SKIP LOCKED"
        )
        self._hold = (
            f"UPDATE {outbox} SET status = 'IN_PROGRESS', due_at = UTC_TIMESTAMP(6) + INTERVAL 30 SECOND"
            " WHERE id IN ({})"
        )
        self._settle = f"UPDATE {outbox} SET status = 'PUBLISHED', due_at = UTC_TIMESTAMP(6) WHERE id IN ({{}})"

    def drain(self) -> None:
        """Publish until no row is due."""
        connection = self._connection
        while True:
            with connection.cursor() as cursor:
                cursor.execute(self._claim)
                rows = cursor.fetchall()
                ids = ",".join(str(row[0]) for row in rows)
                if rows:
                    cursor.execute(self._hold.format(ids))
            connection.commit()
            if not rows:
                return
            pipeline = self._client.pipeline(transaction=False)
            for _, event_id, key, type_, channel, sequence, occurred_at, payload in rows:
                fields: dict[Any, Any] = {
                    "id": str(uuid.UUID(bytes=event_id)),
                    "type": type_,
                    "subject": channel,
                    "sequence": sequence,
                    "time": occurred_at.isoformat(),
                    "data": payload,
                }
                pipeline.xadd(key, fields)
            pipeline.execute()
            with connection.cursor() as cursor:
                cursor.execute(self._settle.format(ids))
            connection.commit()

    def close(self) -> None:
        """Close both connections."""
        self._pooled.close()
        self._engine.dispose()
        self._client.close()


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 7)
    rows = Rows(options.choose(300, 50_000), Status.PENDING, shards=_SHARDS)
    engine = services.engine
    tables = create_tables(engine)
    bare = _BarePoller(services.database_url, services.redis_url, tables.outbox.name)
    admin = redis.Redis.from_url(services.redis_url)
    settings = Settings.load(redis_url=services.redis_url, batch_rows=_BATCH)
    unpublished = text(f"SELECT COUNT(*) FROM {tables.outbox.name} WHERE status <> 'PUBLISHED'")

    def prepare(rows: Rows = rows) -> None:
        replace_rows(engine, tables, rows)
        with engine.begin() as connection:
            # Otherwise the relay would treat the empty Redis as data loss.
            for table in (tables.shard, tables.check):
                connection.execute(table.delete())
        admin.flushdb()

    def rate_since(started: float) -> float:
        rate = rows.count / (time.perf_counter() - started)
        with engine.connect() as connection:
            left = int(connection.execute(unpublished).scalar_one())
        if left:
            raise RuntimeError(f"of {rows.count} rows, {left} are not published")
        require_published_once(engine, tables, admin, stream_keys("zzol", "room", _SHARDS))
        return rate

    def bare_rate() -> float:
        prepare()
        started = time.perf_counter()
        bare.drain()
        return rate_since(started)

    watched: list[float] = []

    def relay_rate(database: Engine) -> float:
        prepare()
        # Start the relay so that it knows the shards' epochs, but disable its background poller.
        with Relay(database, [Stream(name="room", shards=_SHARDS)], settings=settings, worker=False) as relay:
            started = time.perf_counter()
            relay.run_once()
            rate = rate_since(started)
            started = time.perf_counter()
            # The second call starts with the data loss check, which covers every row that the first call published.
            relay.run_once()
            if database is engine:
                watched.append(rows.count / (rows.count / rate + time.perf_counter() - started))
            return rate

    measured = {"bare": bare_rate, "relay": lambda: relay_rate(engine)}
    if importlib.util.find_spec("MySQLdb"):
        mysqldb = create_engine(engine.url.set(drivername="mysql+mysqldb"))
        measured["relay_mysqldb"] = lambda: relay_rate(mysqldb)
    disturbed = drain_faults.DisturbedDrains(services, settings, rows, prepare)
    rates = interleave(measured | disturbed.variants(), rounds=rounds, warmup=options.choose(0, 1))
    rates["watched"] = watched[-rounds:]
    undisturbed_seconds = [rows.count / rate for rate in rates["long_channels"]]
    bare.close()
    admin.close()
    variants = {name: rates_of(each, "row") for name, each in rates.items()}
    return Results(
        settings={
            "rounds": rounds,
            "rows": rows.count,
            "channels": rows.count // rows.each,
            "sequences_per_channel": rows.each,
            "channels_in_turn": rows.channels,
            "batch_rows": _BATCH,
            "shards": _SHARDS,
            "fields_of_bare_entry": 6,
        },
        variants=variants,
        targets={
            "ratio_to_bare": Target(median_ratio(rates["relay"], rates["bare"]), "at least", 0.8),
            "watched_ratio": Target(median_ratio(rates["watched"], rates["relay"]), "at least", 0.85),
            "stall_ratio": Target(median_ratio(rates["stall"], rates["long_channels"]), "at least", 0.8),
            "retry_ratio": Target(median_ratio(rates["retry"], rates["long_channels"]), "at least", 0.8),
            "new_event_wait_ratio": Target(
                median_ratio(disturbed.longest_waits[-rounds:], undisturbed_seconds), "at most", 0.15
            ),
        },
        figures={"per_s": variants["relay"]["per_s"], "bare_per_s": variants["bare"]["per_s"]},
    )


BENCHMARK = Benchmark(
    "drain",
    "how fast one worker publishes a backlog",
    _run,
    {
        "bare": "PyMySQL and one redis-py pipeline: claim, XADDs, mark; no order, no dedup, no token",
        "relay": "Relay.run_once(): order proven, dedup script, fenced settle",
        "watched": "the same run, and the check for losses after it",
        "relay_mysqldb": "the relay with mysqlclient instead of PyMySQL, if it is installed",
        **drain_faults.VARIANTS,
    },
)
