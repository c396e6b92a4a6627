"""Measure many producers and workers on few channels, and check that every event arrives once and in order."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import random
import statistics
import time
import uuid
from collections import Counter
from multiprocessing.connection import Connection

import redis
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import SQLAlchemyError

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.outbox_rows import Rows, replace_rows
from loadtest.chaos.evidence import read_entries, read_outbox
from loadtest.chaos.verdict import KINDS, Evidence, verify
from loadtest.harness.measuring import interleave
from loadtest.harness.outbox import wait_until_published
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Event, Relay, Stream, TelemetryEvent
from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.loadtest.processes import Processes
from zzol_relay.telemetry import LoopFailed

__all__ = ["BENCHMARK"]

_SHARDS = 4
_CHANNELS = 50
_START_TIMEOUT = 180.0
_ROLLBACK_SHARE = 0.02
_LOCK_ERRORS = (1213, 1205)
"""MySQL error codes for a deadlock and a lock wait timeout."""
_COMMITTED = "bench_committed"
"""Each transaction writes its event IDs to this table, as an independent record of what was committed."""
_SEED = 20_260_101


@dataclasses.dataclass(frozen=True, slots=True)
class _Size:
    """The size of a run.

    ``timeout`` (in seconds) applies separately to the producers and the workers. ``processes`` is how many of each to
    start.
    """

    events: int
    backlog: int
    timeout: float
    processes: int


@dataclasses.dataclass(frozen=True, slots=True)
class _Steady:
    """Results of one ``steady`` round. ``found`` counts violations by kind; ``cpu`` has seconds by process type."""

    per_s: float
    committed: int
    found: Counter[str]
    escaped_deadlocks: int
    cpu: dict[str, float]


class _RolledBackError(Exception):
    """Raised to roll a transaction back."""


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 2)
    size = options.choose(_Size(200, 200, 20.0, 2), _Size(20_000, 10_000, 90.0, 4))
    bench = _Contention(services, size)
    steady = interleave({"steady": bench.steady}, rounds=rounds, warmup=0)["steady"]
    rates = {"steady": [one.per_s for one in steady]} | interleave(
        {
            "record_only": bench.record_only,
            "drain_1": lambda: bench.drain(1, _CHANNELS),
            "drain_4": lambda: bench.drain(size.processes, _CHANNELS),
            "drain_many_1": lambda: bench.drain(1, size.backlog // 10),
            "drain_many_4": lambda: bench.drain(size.processes, size.backlog // 10),
        },
        rounds=rounds,
        warmup=0,
    )
    medians = {name: statistics.median(each) for name, each in rates.items()}
    variants = {
        name: {"per_s": medians[name], "least_per_s": min(each), "most_per_s": max(each)}
        for name, each in rates.items()
    }
    for kind in ("producers", "workers"):
        variants["steady"][f"{kind}_cpu_us"] = statistics.median(one.cpu[kind] * 1e6 / one.committed for one in steady)
    return Results(
        settings={
            "rounds": rounds,
            "events_per_round": size.events,
            "channels": _CHANNELS,
            "shards": _SHARDS,
            "workers": size.processes,
            "producers": size.processes,
            "backlog_rows": size.backlog,
            "relay_mode": "hybrid",
            "seed": _SEED,
        },
        variants=variants,
        targets={
            **{kind: Target(sum(one.found[kind] for one in steady), "at most", 0.0) for kind in KINDS},
            "deadlocks_escaped": Target(sum(one.escaped_deadlocks for one in steady), "at most", 0.0),
            # This ratio is close to 1 if the bottleneck is the producers rather than the relay.
            "ratio_to_record_only": Target(medians["steady"] / medians["record_only"], "at least", 0.45),
            "per_s": Target(medians["steady"], "at least", 250.0),
            "drain_per_s": Target(medians["drain_4"], "at least", 1500.0),
        },
        figures={
            "committed": sum(one.committed for one in steady),
            "deadlocks_seen": bench.deadlocks(),
        },
    )


class _Contention:
    """Runs the measurements. Each begins with empty tables and an empty Redis."""

    def __init__(self, services: Services, size: _Size) -> None:
        self._services = services
        self._engine = services.engine
        self._tables = create_tables(self._engine)
        self._outbox = self._tables.outbox.name
        self._size = size
        self._round = 0
        with self._engine.begin() as connection:
            create = (
                f"CREATE TABLE {_COMMITTED} (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_ids VARBINARY(64) NOT NULL)"
            )
            connection.execute(text(create))
        self._deadlocks_before = 0
        self._deadlocks_before = self.deadlocks()

    def steady(self) -> _Steady:
        """Run producers and workers concurrently, then verify what was published."""
        self._reset()
        with Processes() as workers, Processes() as producers:
            workers.start(self._size.processes, _worker, self._services.database_url, self._services.redis_url)
            self._start_producers(producers, "hybrid")
            workers.receive(_START_TIMEOUT)
            producers.receive(_START_TIMEOUT)
            workers.send("go")
            produced = producers.ask("go", self._size.timeout + 60.0)
            # A timeout needs no handling here, because verify() reports any unpublished rows.
            wait_until_published(self._engine, self._size.timeout)
            worked = workers.ask("stop")
        with self._engine.connect() as connection:
            ids = b"".join(connection.execute(text(f"SELECT event_ids FROM {_COMMITTED}")).scalars())
        committed = {str(uuid.UUID(bytes=ids[start : start + 16])) for start in range(0, len(ids), 16)}
        entries = read_entries(self._services.redis_url, stream_keys("zzol", "room", _SHARDS))
        evidence = Evidence(committed, read_outbox(self._engine, self._outbox), entries)
        return _Steady(
            len(committed) / self._seconds("due_at"),
            len(committed),
            Counter(finding.kind for finding in verify(evidence)),
            sum(escaped for escaped, _ in produced + worked),
            {"producers": sum(cpu for _, cpu in produced), "workers": sum(cpu for _, cpu in worked)},
        )

    def drain(self, workers: int, channels: int) -> float:
        """Return the rate at which ``workers`` workers publish a backlog, in rows per second."""
        count = self._size.backlog
        self._reset()
        rows = Rows(count, Status.PENDING, channels=min(channels, 100), each=count // channels, shards=_SHARDS)
        replace_rows(self._engine, self._tables, rows)
        with Processes() as crew:
            crew.start(workers, _worker, self._services.database_url, self._services.redis_url)
            crew.receive(_START_TIMEOUT)
            with self._engine.connect() as connection:
                started = connection.execute(text("SELECT UTC_TIMESTAMP(6)")).scalar_one()
            crew.send("go")
            wait_until_published(self._engine, self._size.timeout)
            crew.ask("stop")
        # Count the published rows, because the wait may have timed out.
        with self._engine.connect() as connection:
            statement = text(f"SELECT COUNT(*) FROM {self._outbox} WHERE status = 'PUBLISHED'")
            published = int(connection.execute(statement).scalar_one())
        return published / self._seconds("due_at", started)

    def record_only(self) -> float:
        """Return the rows committed per second when nothing is published. This is the upper limit for ``steady``."""
        self._reset()
        with Processes() as producers:
            self._start_producers(producers, "polling")
            producers.receive(_START_TIMEOUT)
            producers.ask("go", self._size.timeout + 60.0)
        return self._size.events / self._seconds("created_at")

    def deadlocks(self) -> int:
        """Return the number of deadlocks that the database has resolved since the benchmark started."""
        statement = text("SELECT COUNT FROM information_schema.INNODB_METRICS WHERE NAME = 'lock_deadlocks'")
        with self._engine.connect() as connection:
            return int(connection.execute(statement).scalar_one()) - self._deadlocks_before

    def _start_producers(self, producers: Processes, mode: str) -> None:
        self._round += 1
        producers.start(
            self._size.processes, _producer, self._services.database_url, self._services.redis_url, mode,
            self._size.events // self._size.processes, self._size.timeout, _SEED + 100 * self._round,
        )  # fmt: skip

    def _reset(self) -> None:
        with self._engine.begin() as connection:
            for table in (self._outbox, self._tables.channel.name, _COMMITTED):
                connection.execute(text(f"TRUNCATE TABLE {table}"))
        with redis.Redis.from_url(self._services.redis_url) as client:
            client.flushall()

    def _seconds(self, until: str, since: object = None) -> float:
        """Return the seconds from ``since`` to the latest time in the ``until`` column, by the database's clock.

        ``since`` defaults to the creation time of the first row.
        """
        statement = text(
            f"SELECT TIMESTAMPDIFF(MICROSECOND, COALESCE(:since, MIN(created_at)), MAX({until})) FROM {self._outbox}"
        )
        with self._engine.connect() as connection:
            return float(connection.execute(statement, {"since": since}).scalar_one()) / 1e6


class _EscapedDeadlocks:
    """Counts deadlocks and lock timeouts that the relay did not handle itself."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, event: TelemetryEvent) -> None:
        if isinstance(event, LoopFailed) and any(f"({code}," in event.error for code in _LOCK_ERRORS):
            self.count += 1


def _worker(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    logging.getLogger("zzol_relay").setLevel(logging.CRITICAL)
    escaped = _EscapedDeadlocks()
    relay = Relay(database_url, redis_url=redis_url, worker=True, observers=[escaped])
    pipe.send("ready")
    with contextlib.suppress(EOFError):
        pipe.recv()
        started = time.process_time()
        with relay:
            pipe.recv()
        pipe.send((escaped.count, time.process_time() - started))


def _producer(
    pipe: Connection,
    number: int,
    database_url: str,
    redis_url: str,
    mode: str,
    events: int,
    timeout: float,
    seed: int,
) -> None:
    logging.getLogger("zzol_relay").setLevel(logging.CRITICAL)
    escaped = _EscapedDeadlocks()
    engine = create_engine(database_url, pool_size=1)
    streams = [Stream(name="room", shards=_SHARDS, retention=0)]
    with Relay(engine, streams, redis_url=redis_url, mode=mode, worker=False, observers=[escaped]) as relay:
        pipe.send("ready")
        pipe.recv()
        started = time.process_time()
        deadlocks = _commit_all(relay, engine, random.Random(seed + number), events, time.monotonic() + timeout)
    # Report only after the relay has stopped, to include its background publishing and marking.
    pipe.send((deadlocks + escaped.count, time.process_time() - started))
    engine.dispose()


def _commit_all(relay: Relay, engine: Engine, rng: random.Random, events: int, deadline: float) -> int:
    """Commit ``events`` events, up to three per transaction. Return the number of deadlocks and lock timeouts."""
    deadlocks = 0
    remember = text(f"INSERT INTO {_COMMITTED} (event_ids) VALUES (:ids)")
    while events > 0:
        size = min(events, rng.randint(1, 3))
        events -= size
        rooms = rng.sample(range(_CHANNELS), size)
        roll_back = rng.random() < _ROLLBACK_SHARE
        while time.monotonic() < deadline:
            try:
                with relay.begin(engine) as connection:
                    recorded = relay.record_all(connection, (_event(room) for room in rooms))
                    ids = b"".join(event.event_id.bytes for event in recorded if event.event_id is not None)
                    connection.execute(remember, {"ids": ids})
                    if roll_back:
                        raise _RolledBackError
                break
            except _RolledBackError:
                roll_back = False
            except SQLAlchemyError as error:
                if error_code(error) not in _LOCK_ERRORS:
                    raise
                deadlocks += 1
    return deadlocks


def _event(room: int) -> Event:
    return Event(f"room:R{room:08d}", "round.finished", {"room": room, "winner": "ann", "points": [30, 20, 10]})


BENCHMARK = Benchmark(
    "contention",
    "many producers and workers on few channels",
    _run,
    {
        "steady": "4 worker and 4 producer processes, one to three of 50 channels a transaction, from the first commit"
        " to the last mark",
        "record_only": "the same producers, polling mode and no worker: nobody publishes, to the last commit",
        "drain_1": "1 worker on a backlog of 50 channels",
        "drain_4": "4 workers on the same",
        "drain_many_1": "1 worker on a backlog of many channels, 10 events each",
        "drain_many_4": "4 workers on the same",
    },
)
