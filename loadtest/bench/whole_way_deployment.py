"""Starts all stages of an event's way, puts load on them, and watches their backlogs from outside."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Self

import psutil
import redis
from sqlalchemy import text

from loadtest.bench.outbox_rows import Rows, add_rows
from loadtest.bench.whole_way_processes import (
    APPLICATIONS,
    CLEANUP_EVERY,
    RETENTION,
    ROOMS,
    STREAM,
    Load,
    application,
    consumer,
    worker,
)
from loadtest.bench.whole_way_rule import Sample, Trial, growth_of
from loadtest.harness.hub_processes import KEY, Received, clients, hub_server
from loadtest.harness.servers import Services, create_tables
from zzol_relay.base.database.row_status import Status
from zzol_relay.loadtest.processes import Processes

__all__ = ["WARM_UP", "Deployment"]

WARM_UP = RETENTION + CLEANUP_EVERY
"""After so many seconds at one rate, rows expire and are deleted at that rate too."""
_ROWS_PER_EVENT = 2
"""One in the outbox, and one in the inbox."""
_SAMPLE_EVERY = 0.17
"""No divisor of ``CLEANUP_EVERY``, so that samples meet the cleanup in all its phases."""
_PATIENCE = 120.0
_DAY = 86_400.0

_WAITING_ROWS = text(
    "SELECT (SELECT COUNT(*) FROM zzol_outbox_event WHERE status IN ('PENDING', 'IN_PROGRESS')),"
    " (SELECT COUNT(*) FROM zzol_outbox_event"
    "  WHERE status = 'PUBLISHED' AND due_at <= UTC_TIMESTAMP(6) - INTERVAL :retention SECOND),"
    " (SELECT COUNT(*) FROM zzol_inbox_event WHERE processed_at <= UTC_TIMESTAMP(6) - INTERVAL :retention SECOND)"
).bindparams(retention=RETENTION)
_ALL_ROWS = text("SELECT (SELECT COUNT(*) FROM zzol_outbox_event) + (SELECT COUNT(*) FROM zzol_inbox_event)")
_HANDLED_LONG_AGO = text(
    "INSERT INTO zzol_inbox_event (consumer, event_id, channel, sequence, outcome, processed_at)"
    " SELECT 'results', event_id, channel, sequence, 'applied', due_at FROM zzol_outbox_event"
    " WHERE due_at < UTC_TIMESTAMP(6) - INTERVAL 1 HOUR"
)


class Deployment:
    """Applications, a hub with a client in each room, a consumer and a worker. Each is a process of its own."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._engine = services.engine
        self._redis = redis.Redis.from_url(services.redis_url)
        self._applications = Processes()
        self._hub = Processes()
        self._worker = Processes()
        self._readers = {"client": Processes(), "consumer": Processes()}
        self._taken = dict.fromkeys(self._readers, 0)
        """The events that each reader had counted when it last handed over its delays."""
        self._exits = ExitStack()
        self.events = 0
        """How many were committed by the loads that have ended."""

    def __enter__(self) -> Self:
        self._tables = create_tables(self._engine)
        with self._engine.begin() as connection:
            for name in ("bench_order", "bench_result"):
                connection.execute(text(f"CREATE TABLE {name} (id INT AUTO_INCREMENT PRIMARY KEY, room CHAR(8))"))
        with ExitStack() as exits:
            exits.enter_context(self._redis)
            for each in (self._worker, self._hub, *self._readers.values(), self._applications):
                exits.enter_context(each)
            self._start()
            self._exits = exits.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._exits.close()

    def _start(self) -> None:
        urls = (self._services.database_url, self._services.redis_url)
        self._worker.start(1, worker, *urls)
        self._worker.receive(_PATIENCE)
        self._applications.start(APPLICATIONS, application, *urls)
        self._readers["consumer"].start(1, consumer, *urls)
        self._hub.start(1, hub_server, *urls, 0, STREAM)
        (port,) = self._hub.receive(_PATIENCE)
        self._readers["client"].start(1, clients, port, ROOMS, ROOMS, 0)
        for each in (self._applications, *self._readers.values()):
            each.receive(_PATIENCE)
        self._worker.send("often")

    def commit_plainly(self, seconds: float) -> tuple[int, float]:
        """Commit without events, as fast as possible. Returns how often, and in how many seconds."""
        began = time.time()
        self._applications.send(Load(began, math.inf, with_event=False))
        time.sleep(seconds)
        return self._stop_load(), time.time() - began

    def guess_rate(self, seconds: float) -> float:
        """The events a second of a burst, from its first commit until the client and the consumer have all of it."""
        before = self.events
        with self._load(math.inf) as load:
            time.sleep(seconds)
        self._wait_for_readers()
        return (self.events - before) / (time.time() - load.start)

    def try_rate(self, rate: float, seconds: float, warm_up: float = WARM_UP) -> Trial:
        """Commit at this rate, and watch the backlogs for ``seconds`` after the warm-up."""
        self.wait_until_empty()
        with self._load(rate) as load:
            time.sleep(warm_up)
            with self._measuring() as figures:
                samples = [self._sample(load)]
                while samples[-1].at - samples[0].at < seconds:
                    time.sleep(_SAMPLE_EVERY)
                    samples.append(self._sample(load))
        return Trial(rate, growth_of(samples, rate), figures)

    def night(self, rate: float, old_events: int) -> dict[str, float]:
        """Commit at this rate, while one cleanup deletes the rows of so many events, as the daily cleanup does."""
        self._worker.ask("pause", _PATIENCE)
        add_rows(self._engine, self._tables, Rows(old_events, Status.PUBLISHED, age=_DAY, shards=STREAM.shards))
        with self._engine.begin() as connection:
            connection.execute(_HANDLED_LONG_AGO)
        with self._load(rate), self._measuring() as figures:
            ((rows, seconds),) = self._worker.ask("once", _PATIENCE)
        self._worker.send("often")
        if rows < old_events * _ROWS_PER_EVENT:
            raise RuntimeError(f"the cleanup has deleted {rows} rows of {old_events * _ROWS_PER_EVENT}")
        return figures | {"cleaned_events_per_s": rows / _ROWS_PER_EVENT / seconds}

    def wait_until_empty(self) -> None:
        """Wait until all events have gone their whole way, and the cleanup has deleted their rows."""
        self._wait_for_readers()
        _wait_until("the outbox and the inbox are empty", lambda: self._row(_ALL_ROWS)[0] == 0)

    def lost_or_doubled(self) -> int:
        """By how much the clients' messages and the handler's rows differ from the committed events."""
        self._wait_for_readers()
        (results,) = self._row(text("SELECT COUNT(*) FROM bench_result"))
        return abs(self._read_by("client") - self.events) + abs(int(results) - self.events)

    @contextmanager
    def _load(self, rate: float) -> Iterator[Load]:
        load = Load(time.time(), rate)
        self._applications.send(load)
        yield load
        self.events += self._stop_load()

    def _wait_for_readers(self) -> None:
        def have_all() -> bool:
            return all(self._read_by(name) >= self.events for name in self._readers)

        _wait_until("the clients and the consumer have all events", have_all)

    def _stop_load(self) -> int:
        return sum(self._applications.ask("stop", _PATIENCE))

    def _committed(self) -> int:
        """By the present load."""
        return sum(self._applications.ask("count", _PATIENCE))

    def _read_by(self, name: str) -> int:
        since_then: int = self._readers[name].ask("count", _PATIENCE)[0]
        return self._taken[name] + since_then

    def _sample(self, load: Load) -> Sample:
        committed = self._committed()
        now = time.time()
        unpublished, expired_in_outbox, expired_in_inbox = self._row(_WAITING_ROWS)
        stream: Any = self._redis.xinfo_stream(KEY)
        backlogs = {
            "commit": (now - load.start) * load.rate - committed,
            "publish": unpublished,
            "client": stream["entries-added"] - self._read_by("client"),
            "consumer": stream["entries-added"] - self._read_by("consumer"),
            "cleanup": max(expired_in_outbox, expired_in_inbox),
        }
        return Sample(now, backlogs)

    @contextmanager
    def _measuring(self) -> Iterator[dict[str, float]]:
        """At the end of the block, the dictionary gets the rate, the delays and the CPU time of that block."""
        figures: dict[str, float] = {}
        for name in self._readers:
            self._take_delays(name)
        cpu_before = self._cpu_seconds()
        committed_before = self._committed()
        began = time.perf_counter()
        yield figures
        events = self._committed() - committed_before
        seconds = time.perf_counter() - began
        cpu = {name: used - cpu_before[name] for name, used in self._cpu_seconds().items()}
        figures["per_s"] = events / seconds
        for name in self._readers:
            delays = self._take_delays(name)
            figures[f"{name}_p50_ms"] = delays.percentile(0.5)
            figures[f"{name}_p99_ms"] = delays.percentile(0.99)
        figures["cores"] = sum(cpu.values()) / seconds
        for name, used in {**cpu, "all": sum(cpu.values())}.items():
            figures[f"cpu_ms_per_event.{name}"] = 1000 * used / max(1, events)

    def _take_delays(self, name: str) -> Received:
        received: Received = self._readers[name].ask("take", _PATIENCE)[0]
        self._taken[name] += received.count
        return received

    def _cpu_seconds(self) -> dict[str, float]:
        assert self._services.database is not None
        pids = {
            "applications": self._applications.pids,
            "database": [self._services.database.pid],
            "redis": [self._services.redis.pid],
            "hub": self._hub.pids,
            "consumer": self._readers["consumer"].pids,
            "worker": self._worker.pids,
        }
        return {name: sum(_cpu_seconds_of(pid) for pid in each) for name, each in pids.items()}

    def _row(self, statement: Any) -> Any:
        with self._engine.connect() as connection:
            return connection.execute(statement).one()


def _cpu_seconds_of(pid: int | None) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def _wait_until(what: str, is_true: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _PATIENCE
    while not is_true():
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {_PATIENCE:g} s, it is still not true that {what}")
        time.sleep(0.1)
