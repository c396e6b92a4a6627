"""Measure how fast events are republished after Redis data loss, and how fast clients recover from the database."""

from __future__ import annotations

import dataclasses
import functools
import resource
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import orjson
import redis
from sqlalchemy import text

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.outbox_rows import Rows, replace_rows, require_published_once
from loadtest.harness.hub_processes import JSON, clients, count_duplicates, hub_server, receive_all
from loadtest.harness.measuring import median_ratio, rates_of
from loadtest.harness.servers import Services, create_tables
from zzol_relay import Relay, Stream
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.embedded import RedisServer
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_STREAM = Stream(name="room", shards=4, durable=True)
_MISSED_EVENTS = 10
"""Events that each client has missed."""
_TIMEOUT_SECONDS = 300.0


@dataclasses.dataclass(frozen=True, slots=True)
class _Round:
    """Results of one round.

    ``drain`` and ``repair`` are in events per second. ``first`` is the number of seconds from the restarted Redis's
    first reply to the first republished event.
    """

    drain: float
    repair: float
    first: float


def _wait_until(what: str, is_true: Callable[[], bool], pause: float = 0.02) -> float:
    """Poll until ``is_true()`` returns True, and return ``time.perf_counter()`` at that moment."""
    deadline = time.perf_counter() + _TIMEOUT_SECONDS
    while not is_true():
        if time.perf_counter() > deadline:
            raise TimeoutError(f"after {_TIMEOUT_SECONDS:g} s, it is still not true that {what}")
        time.sleep(pause)
    return time.perf_counter()


@contextmanager
def _empty_tables(services: Services) -> Iterator[Tables]:
    tables = create_tables(services.engine)
    yield tables
    tables.metadata.drop_all(services.engine)


def _drain_and_repair(services: Services, count: int) -> _Round:
    """Time a worker publishing a backlog. Then kill Redis, restart it empty, and time the automatic repair."""
    engine, keys = services.engine, stream_keys("zzol", _STREAM.name, _STREAM.shards)
    with _empty_tables(services) as tables, RedisServer() as server, redis.Redis.from_url(server.url) as client:
        replace_rows(engine, tables, Rows(count, Status.PENDING, shards=_STREAM.shards))
        waiting = text(f"SELECT 1 FROM {tables.outbox.name} WHERE status IN ('PENDING', 'IN_PROGRESS') LIMIT 1")

        def entries() -> int:
            return sum(int(client.xlen(key)) for key in keys)

        def all_marked() -> bool:
            with engine.connect() as connection:
                return connection.execute(waiting).first() is None

        def until_sent() -> float:
            _wait_until("all events are in Redis", lambda: entries() >= count)
            ended = _wait_until("all rows are marked", all_marked)
            require_published_once(engine, tables, client, keys)
            return ended

        began = time.perf_counter()
        with Relay(engine, [_STREAM], redis_url=server.url) as relay:
            drain = count / (until_sent() - began)
            relay.run_once()
            server.kill()
            client.connection_pool.disconnect()
            server.start()
            began = time.perf_counter()
            first = _wait_until("an event is back", lambda: entries() > 0) - began
            return _Round(drain, count / (until_sent() - began), first)


def _hello(since: dict[str, object], channel: bytes) -> bytes:
    """Build the connect and subscribe commands, mapping room ``r7`` (``clients``) to ``R00000007`` (``Rows``)."""
    name = f"room:R{int(channel.removeprefix(b'room:r')):08d}"
    subscribe = {"id": 2, "subscribe": {"channel": name, **since}}
    return b'{"id":1,"connect":{}}\n' + orjson.dumps(subscribe)


def _connect(services: Services, count: int, channels: int, *, recover: bool) -> tuple[float, int]:
    """Connect and subscribe clients. Return the elapsed seconds and the number of missing or extra events.

    With ``recover``, the clients also recover their channels' events, which exist only in the database.
    """
    engine = services.engine
    with _empty_tables(services) as tables, RedisServer() as empty, Processes() as server, Processes() as players:
        rows = Rows(channels * _MISSED_EVENTS, Status.PUBLISHED, 3600.0, channels, _MISSED_EVENTS, _STREAM.shards)
        replace_rows(engine, tables, rows)
        Relay(engine, [_STREAM], redis_url=empty.url, worker=False).start().stop()
        with engine.begin() as connection:
            # Clients count only messages that contain a timestamp, so add a unique one to each payload.
            change = text(
                f"UPDATE {tables.outbox.name} SET stream_entry_id = CONCAT(id, '-0'),"
                " payload = CONCAT(:head, :now + id, :tail)"
            )
            connection.execute(change, {"head": '{"t":', "now": time.time_ns(), "tail": f',"pad":"{"x" * 60}"}}'})
            epoch = connection.execute(tables.layout.select()).one().durable_epoch
        server.start(1, hub_server, services.database_url, empty.url, 0, _STREAM)
        (port,) = server.receive(_TIMEOUT_SECONDS)
        hello = functools.partial(_hello, {"recover": True, "epoch": epoch} if recover else {})
        wanted = count * _MISSED_EVENTS if recover else 0
        began = time.perf_counter()
        players.start(1, clients, port, count, channels, 0, JSON._replace(hello=hello), 500)
        players.receive(_TIMEOUT_SECONDS)
        received = receive_all(players, wanted, 60.0)
        duplicates = count_duplicates(players)
        distinct = received.count - duplicates
        return received.finished - began, abs(wanted - distinct) + duplicates


def _run(services: Services, options: Options) -> Results:
    rounds = options.rounds or options.choose(1, 3)
    count, players, channels = options.choose((300, 20, 5), (50_000, 5_000, 1_000))
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if max_files != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    done = [_drain_and_repair(services, count) for _ in range(rounds)]
    connect_results = [_connect(services, players, channels, recover=recover) for recover in (True, False) * rounds]
    recoveries, joins = connect_results[::2], connect_results[1::2]
    drains, repairs = [each.drain for each in done], [each.repair for each in done]
    seconds = statistics.median(seconds for seconds, _ in recoveries)
    return Results(
        settings={"rounds": rounds, "rows": count, "clients": players, "channels": channels, "missed": _MISSED_EVENTS},
        variants={
            "drain": rates_of(drains, "event"),
            "repair": rates_of(repairs, "event"),
            "clients": {"per_s": players * _MISSED_EVENTS / seconds},
        },
        targets={
            "ratio_to_drain": Target(median_ratio(repairs, drains), "at least", 0.38),
            "first_event_s": Target(statistics.median(each.first for each in done), "at most", 3.0),
            "clients_recovered_s": Target(seconds, "at most", 20.0),
            "lost_or_doubled": Target(sum(wrong for _, wrong in connect_results), "at most", 0),
        },
        figures={
            "per_s": statistics.median(repairs),
            "clients_joined_s": statistics.median(seconds for seconds, _ in joins),
        },
    )


BENCHMARK = Benchmark(
    "repair",
    "how fast lost events come back, and clients recover from the database",
    _run,
    {
        "drain": "a worker with its default settings sends a backlog",
        "repair": "Redis comes back empty, and the same worker notices it and sends all again",
        "clients": "WebSocket clients of a durable stream connect, and get events that only the database has",
    },
)
