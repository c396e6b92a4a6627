"""The cost of recording an event in a transaction, compared with a hand-written outbox."""

from __future__ import annotations

import functools
import importlib.util
import json
import statistics
import threading
import time
from contextlib import ExitStack
from types import ModuleType
from typing import Any

import redis
from sqlalchemy import Connection, Engine, Table, create_engine, update
from sqlalchemy.orm import Session

from loadtest.bench import commit_async
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.commit_without_events import call_ratios
from loadtest.bench.commit_work import (
    COUNT_UP,
    SHARDS,
    Base,
    MarkedRows,
    data_of,
    entry_of,
    insert_plain_row,
    plain_row,
    result_row,
    round_finished,
)
from loadtest.bench.game_events import EVENTS_PER_ROOM, GameEvents
from loadtest.harness.measuring import interleave, median_ratio, percentile
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream
from zzol_relay.base.database.dialect import utc_now
from zzol_relay.base.database.tables import UNCLAIMED

__all__ = ["BENCHMARK"]

_THREADS = 8


class _BusinessRow:
    """The base variant, which inserts only the application's row."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._events = GameEvents()

    def transact(self) -> None:
        with Session(self._engine) as session, session.begin():
            session.add(result_row(*self._events.next_round()))

    def wait(self, transactions: int) -> None:
        """Wait for the background work of this many transactions."""

    def end_thread(self) -> None:
        """Close any connections opened by the current thread."""


class _OutboxRow(_BusinessRow):
    """Inserts the application's row and a plain outbox row that is never published."""

    def __init__(self, engine: Engine, outbox: Table) -> None:
        super().__init__(engine)
        self._outbox = outbox
        self._insert = insert_plain_row(outbox)

    def transact(self) -> None:
        self._record()

    def _record(self) -> tuple[int, dict[str, Any]]:
        room, number = self._events.next_round()
        row = plain_row(room, number)
        with Session(self._engine) as session, session.begin():
            session.add(result_row(room, number))
            row_id = self._write(session.connection(), row)
        return row_id, row

    def _write(self, connection: Connection, row: dict[str, Any]) -> int:
        return connection.execute(self._insert, row).lastrowid


class _PublishByHand(_OutboxRow):
    """Publishes after the commit, and then marks the row in a transaction of its own."""

    def __init__(self, engine: Engine, outbox: Table, redis_url: str) -> None:
        super().__init__(engine, outbox)
        self._client = redis.Redis.from_url(redis_url)
        self._mark = update(outbox).values(status="PUBLISHED", due_at=utc_now())

    def transact(self) -> None:
        row_id = self._record_and_publish()
        with self._engine.begin() as connection:
            connection.execute(self._mark.where(self._outbox.c.id == row_id))

    def _record_and_publish(self) -> int:
        row_id, row = self._record()
        self._client.xadd(row["stream_key"], entry_of(row))
        return row_id


class _RoundTrips(_PublishByHand):
    """Inserts both rows and makes the relay's two extra round trips: one for the sequence number and one to publish."""

    def transact(self) -> None:
        self._record_and_publish()

    def _write(self, connection: Connection, row: dict[str, Any]) -> int:
        connection.exec_driver_sql(COUNT_UP, (row["channel"],))
        return super()._write(connection, row)


class _WithRelay(_BusinessRow):
    def __init__(self, engine: Engine, relay: Relay) -> None:
        super().__init__(engine)
        self._relay = relay
        self._marked = MarkedRows(relay)

    def transact(self) -> None:
        room, number = self._events.next_round()
        event = round_finished(room, number)
        with Session(self._engine) as session, session.begin():
            session.add(result_row(room, number))
            self._relay.record(session, event)

    def wait(self, transactions: int) -> None:
        self._marked.wait(transactions)


class _DjangoOutboxRow(_BusinessRow):
    def __init__(self, engine: Engine, django: ModuleType, alias: str) -> None:
        super().__init__(engine)
        self._transact = functools.partial(django.with_outbox_row, alias)
        self._close = django.close_connections

    def transact(self) -> None:
        room, number = self._events.next_round()
        self._transact(room, number, plain_row(room, number) | {"claim_token": UNCLAIMED})

    def end_thread(self) -> None:
        self._close()


class _DjangoWithRelay(_WithRelay):
    def __init__(self, engine: Engine, relay: Relay, django: ModuleType, alias: str) -> None:
        super().__init__(engine, relay)
        self._transact = functools.partial(django.with_event, alias)
        self._close = django.close_connections

    def transact(self) -> None:
        room, number = self._events.next_round()
        self._transact(room, number, round_finished(room, number))

    def end_thread(self) -> None:
        self._close()


def _in_django(stack: ExitStack, services: Services, streams: list[Stream], mysqldb: bool) -> dict[str, _BusinessRow]:
    """Set up Django and return its variants. Each driver gets its own database alias and outbox."""
    from loadtest.harness.django_setup import database_entry, using_django
    from zzol_relay.django import get_relay

    engine = services.engine
    drivers = {"default": "pymysql"} | ({"mysqldb": "mysqldb"} if mysqldb else {})
    databases = {alias: database_entry(engine.url.set(drivername=f"mysql+{each}")) for alias, each in drivers.items()}
    shared = {"streams": streams, "redis_url": services.redis_url, "mode": "hybrid"}
    outboxes = [shared | {"database": alias, "table_prefix": f"{alias}_", "key_prefix": alias} for alias in drivers]
    stack.enter_context(using_django(databases, ZZOL_RELAY=outboxes))
    django = importlib.import_module("loadtest.bench.commit_django")
    variants: dict[str, _BusinessRow] = {}
    for alias in drivers:
        create_tables(engine, f"{alias}_")
        suffix = "" if alias == "default" else f"_{alias}"
        variants[f"django_outbox_row{suffix}"] = _DjangoOutboxRow(engine, django, alias)
        variants[f"django_relay{suffix}"] = _DjangoWithRelay(engine, get_relay(alias).start(), django, alias)
    return variants


def _latencies(variant: _BusinessRow, count: int) -> list[float]:
    """Run ``count`` transactions sequentially, and return their durations in milliseconds."""
    times = []
    for _ in range(count):
        started = time.perf_counter()
        variant.transact()
        times.append((time.perf_counter() - started) * 1000)
    variant.wait(count)
    return times


def _throughput(variant: _BusinessRow, count: int) -> float:
    """Run ``count`` transactions across several threads, and return the transactions per second."""
    barrier = threading.Barrier(_THREADS + 1)
    errors: list[BaseException] = []

    def run() -> None:
        barrier.wait()
        try:
            for _ in range(count // _THREADS):
                variant.transact()
        except BaseException as error:
            errors.append(error)
        finally:
            variant.end_thread()

    threads = [threading.Thread(target=run) for _ in range(_THREADS)]
    for thread in threads:
        thread.start()
    barrier.wait()
    started = time.perf_counter()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    variant.wait(count)
    return count / (time.perf_counter() - started)


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 24)
    count, threaded_count = options.choose((3, 8), (100, 800))
    threaded_rounds, warmup = max(1, rounds // 3), options.choose(0, 1)
    engine = services.engine
    Base.metadata.create_all(engine)
    create_tables(engine)
    plain, by_hand = (create_tables(engine, prefix).outbox for prefix in ("plain_", "by_hand_"))
    streams = [Stream(name="room", shards=SHARDS)]
    with ExitStack() as stack:

        def relay_on(engine: Engine) -> Relay:
            return stack.enter_context(Relay(engine, streams, redis_url=services.redis_url, mode="hybrid"))

        relay = relay_on(engine)
        variants = {
            "business_row": _BusinessRow(engine),
            "outbox_row": _OutboxRow(engine, plain),
            "round_trips": _RoundTrips(engine, plain, services.redis_url),
            "relay": _WithRelay(engine, relay),
            # Despite its name, this variant doesn't use the library. The name is part of the JSON output.
            "zzol": _PublishByHand(engine, by_hand, services.redis_url),
        }
        if importlib.util.find_spec("MySQLdb"):
            mysqldb = create_engine(engine.url.set(drivername="mysql+mysqldb"), pool_size=_THREADS)
            variants["outbox_row_mysqldb"] = _OutboxRow(mysqldb, plain)
            variants["relay_mysqldb"] = _WithRelay(mysqldb, relay_on(mysqldb))
        if importlib.util.find_spec("django"):
            variants |= _in_django(stack, services, streams, "relay_mysqldb" in variants)
        times = interleave(
            {name: functools.partial(_latencies, variant, count) for name, variant in variants.items()},
            rounds=rounds,
            warmup=warmup,
        )
        rates = interleave(
            {name: functools.partial(_throughput, variant, threaded_count) for name, variant in variants.items()},
            rounds=threaded_rounds,
            warmup=warmup,
        )
        counters = relay.status().counters
    with_asyncio = commit_async.measure(services, plain, streams, rounds=rounds, count=count)
    p50 = {name: [statistics.median(one) for one in each] for name, each in times.items()}
    figures = {
        "round_trips_ratio_to_outbox_row": median_ratio(p50["round_trips"], p50["outbox_row"]),
        "round_trips_ratio_to_zzol": median_ratio(p50["round_trips"], p50["zzol"]),
        "round_trips_throughput_ratio_to_zzol": median_ratio(rates["round_trips"], rates["zzol"]),
    }
    if "relay_mysqldb" in variants:
        figures["mysqldb_ratio_to_outbox_row"] = median_ratio(p50["relay_mysqldb"], p50["outbox_row_mysqldb"])
        figures["mysqldb_ratio_to_pymysql"] = median_ratio(p50["relay_mysqldb"], p50["relay"])
    targets = {
        "ratio_to_outbox_row": Target(median_ratio(p50["relay"], p50["outbox_row"]), "at most", 2.0),
        "ratio_to_zzol": Target(median_ratio(p50["relay"], p50["zzol"]), "at most", 1.1),
        "throughput_ratio_to_zzol": Target(median_ratio(rates["relay"], rates["zzol"]), "at least", 0.6),
    }
    without_events = call_ratios()
    figures["no_event_routed_calls_ratio"] = without_events.pop("routed")
    targets["no_event_calls_ratio"] = Target(max(without_events.values()), "at most", 1.25)
    if "django_relay" in variants:
        targets["django_ratio_to_outbox_row"] = Target(
            median_ratio(p50["django_relay"], p50["django_outbox_row"]), "at most", 2.0
        )
    if "django_relay_mysqldb" in variants:
        figures["django_mysqldb_ratio_to_outbox_row"] = median_ratio(
            p50["django_relay_mysqldb"], p50["django_outbox_row_mysqldb"]
        )
    return Results(
        settings={
            "rounds": rounds,
            "transactions_per_round": count,
            "threads": _THREADS,
            "threaded_rounds": threaded_rounds,
            "transactions_per_threaded_round": threaded_count,
            "events_per_channel": EVENTS_PER_ROOM,
            "shards": SHARDS,
            "payload_bytes": len(json.dumps(data_of("R00000001", 1))),
            "relay_mode": "hybrid",
            "relay_counters": counters,
            **with_asyncio.settings,
        },
        variants={
            name: {
                "p50_ms": statistics.median(p50[name]),
                "p99_ms": percentile([value for one in each for value in one], 0.99),
                "threads_per_s": statistics.median(rates[name]),
            }
            for name, each in times.items()
        }
        | dict(with_asyncio.variants),
        targets=targets | dict(with_asyncio.targets),
        figures=figures,
    )


BENCHMARK = Benchmark(
    "commit",
    "what an event costs the transaction that records it",
    _run,
    {
        "business_row": "one row of the application, by the ORM",
        "outbox_row": "the same, and an outbox row inserted by SQLAlchemy Core",
        "round_trips": "the same, with a statement for the sequence and a plain XADD; the row is never marked",
        "relay": "the same row, and relay.record(): sequence, order, dedup, published before commit() returns",
        "zzol": "by hand: both rows, XADD after the commit, and PUBLISHED in a transaction of its own",
        "outbox_row_mysqldb": "outbox_row with mysqlclient instead of PyMySQL, if it is installed",
        "relay_mysqldb": "relay with mysqlclient instead of PyMySQL, if it is installed",
        "django_outbox_row": "in Django, if it is installed: one row of the application and an outbox row, by its ORM",
        "django_relay": "in Django: the same row, and record()",
        "django_outbox_row_mysqldb": "django_outbox_row with mysqlclient instead of PyMySQL",
        "django_relay_mysqldb": "django_relay with mysqlclient instead of PyMySQL",
        **commit_async.VARIANTS,
    },
)
