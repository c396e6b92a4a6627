"""Starts all stages of an event's path, puts load on them, and watches their backlogs from outside."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Self

import redis
from sqlalchemy import inspect, text

from loadtest.bench.end_to_end_processes import (
    APPLICATIONS,
    CLEANUP_EVERY,
    RELAY,
    RETENTION,
    ROOMS,
    STREAM,
    Load,
    System,
)
from loadtest.bench.end_to_end_rule import Sample, Trial, growth_of
from loadtest.bench.outbox_rows import Rows, add_rows
from loadtest.bench.probes import TIMEOUT, cpu_seconds_of, wait_until
from loadtest.harness.hub_processes import KEY, Received, clients
from loadtest.harness.servers import Services
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.database.tables import Tables
from zzol_relay.loadtest.processes import Processes

__all__ = ["MAX_BACKLOG", "WARM_UP", "Deployment"]

WARM_UP = RETENTION + CLEANUP_EVERY
"""After this many seconds at one rate, rows expire and are deleted at that rate too."""
MAX_BACKLOG = 200
"""At full load, the applications are at most this many events ahead of the slowest reader."""
_BACKPRESSURE_INTERVAL_SECONDS = 0.025
"""Together with ``MAX_BACKLOG``, this interval caps the full load at 8,000 events per second."""
_ROWS_PER_EVENT = 2
"""One in the outbox, and one in the inbox."""
_SAMPLE_INTERVAL_SECONDS = 0.17
"""Deliberately not a divisor of ``CLEANUP_EVERY``, so that samples cover every phase of the cleanup cycle."""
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

_EventId = tuple[str, int]
"""An event's room and timestamp."""


def _mismatches(expected: Iterable[_EventId], found: Iterable[_EventId]) -> int:
    surplus = Counter(found)
    surplus.subtract(expected)
    return sum(map(abs, surplus.values()))


class Deployment:
    """Runs the applications, a hub, its clients (one per room), a consumer and a worker in separate processes.

    The clients and the consumer are called *readers*. Entering the context empties the database and Redis. Continuous
    cleanup, ``try_rate`` and ``night`` work only with the relay, not with the baseline.
    """

    def __init__(self, services: Services, system: System = RELAY, *, continuous_cleanup: bool = True) -> None:
        self._services = services
        self._system = system
        self._continuous_cleanup = continuous_cleanup
        self._engine = services.engine
        self._redis = redis.Redis.from_url(services.redis_url)
        self._applications = Processes()
        self._hub = Processes()
        self._worker = Processes()
        self._consumer = Processes()
        self._readers = {"client": Processes()}
        if system.consumer:
            self._readers["consumer"] = self._consumer
        self._taken = dict.fromkeys(self._readers, 0)
        """Each reader's total event count as of its last latency report, which resets the reader's counter."""
        self._exits = ExitStack()
        self.events = 0
        """The number of events committed by completed loads."""

    def __enter__(self) -> Self:
        self._redis.flushdb()
        with self._engine.begin() as connection:
            for name in inspect(connection).get_table_names():
                connection.execute(text(f"DROP TABLE {name}"))
            for name in ("bench_order", "bench_result"):
                columns = "id INT AUTO_INCREMENT PRIMARY KEY, room CHAR(8), event BIGINT"
                connection.execute(text(f"CREATE TABLE {name} ({columns})"))
        self._system.create_tables(self._engine)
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
        self._worker.start(1, self._system.worker, *urls)
        self._worker.receive(TIMEOUT)
        self._applications.start(APPLICATIONS, self._system.application, *urls)
        if self._system.consumer:
            self._consumer.start(1, self._system.consumer, *urls)
        self._hub.start(1, self._system.hub, *urls)
        (port,) = self._hub.receive(TIMEOUT)
        self._readers["client"].start(1, clients, port, ROOMS, ROOMS, 0, self._system.dialect)
        for each in (self._applications, *self._readers.values()):
            each.receive(TIMEOUT)
        if self._continuous_cleanup:
            self._worker.send("often")

    def commit_plainly(self, seconds: float) -> tuple[int, float]:
        """Commit without events as fast as possible. Return the number of commits and the elapsed seconds."""
        began = time.time()
        self._applications.send(Load(began, math.inf, with_event=False))
        time.sleep(seconds)
        return self._stop_load(), time.time() - began

    def guess_rate(self, seconds: float) -> float:
        """Estimate the sustainable rate by timing a burst from its first commit until every reader has received it."""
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
                    time.sleep(_SAMPLE_INTERVAL_SECONDS)
                    samples.append(self._sample(load))
        return Trial(rate, growth_of(samples, rate), figures)

    def run_steadily(self, rate: float, seconds: float, warm_up: float) -> dict[str, float]:
        """Measure latency and CPU time at ``rate``. Backlogs aren't sampled, because sampling would add CPU time."""
        with self._load(rate):
            time.sleep(warm_up)
            with self._measuring() as figures:
                time.sleep(seconds)
                wait_until("each reader has an event to measure", self._has_latencies)
        return figures

    def run_at_full_load(self, seconds: float, warm_up: float) -> float:
        """Commit as fast as the readers can keep up. Return the events per second received by the slowest reader."""
        with self._load(math.inf, max_commits=MAX_BACKLOG):
            self._apply_backpressure(warm_up)
            before = self._delivered()
            began = time.perf_counter()
            self._apply_backpressure(seconds)
            wait_until("each reader has an event to measure", lambda: self._delivered() > before)
            return (self._delivered() - before) / (time.perf_counter() - began)

    def finish_with_cleanup(self) -> float:
        """Expire all rows, and return the CPU seconds needed to clean them up. Don't run another load afterward."""
        self._wait_for_readers()
        unpublished = text(self._system.count_unpublished)
        wait_until("all rows are marked as published", lambda: self._row(unpublished)[0] == 0)
        # Stop the consumer first, or it would mistake the deletion of its newest inbox rows for lost commits.
        self._consumer.__exit__()
        self._consumer = Processes()
        expired = 0
        with self._engine.begin() as connection:
            for table, column in self._system.expiry_columns.items():
                expired += connection.execute(text(f"UPDATE {table} SET {column} = {column} - INTERVAL 1 DAY")).rowcount
        before = self._cpu_seconds()
        ((deleted, _),) = self._worker.ask("once", TIMEOUT)
        after = self._cpu_seconds()
        if deleted < expired:
            raise RuntimeError(f"the cleanup has deleted {deleted} rows of {expired}")
        return sum(after[name] - before[name] for name in ("worker", "database"))

    def night(self, rate: float, old_events: int) -> dict[str, float]:
        """Simulate the daily cleanup: commit at ``rate`` while one cleanup deletes ``old_events`` expired events."""
        self._worker.ask("pause", TIMEOUT)
        old_rows = Rows(old_events, Status.PUBLISHED, age=_DAY, shards=STREAM.shards)
        add_rows(self._engine, Tables("zzol_", None), old_rows)
        with self._engine.begin() as connection:
            connection.execute(_HANDLED_LONG_AGO)
        with self._load(rate), self._measuring() as figures:
            ((rows, seconds),) = self._worker.ask("once", TIMEOUT)
        self._worker.send("often")
        if rows < old_events * _ROWS_PER_EVENT:
            raise RuntimeError(f"the cleanup has deleted {rows} rows of {old_events * _ROWS_PER_EVENT}")
        return figures | {"cleaned_events_per_s": rows / _ROWS_PER_EVENT / seconds}

    def wait_until_empty(self) -> None:
        """Wait until all events have passed every stage, and the cleanup has deleted their rows."""
        self._wait_for_readers()
        wait_until("the outbox and the inbox are empty", lambda: self._row(_ALL_ROWS)[0] == 0)

    def lost_or_doubled(self) -> int:
        """Return how many client messages and handler rows are missing or extra, comparing the events' IDs."""
        self._wait_for_readers()
        committed = self._events_in("bench_order")
        (by_client,) = self._readers["client"].ask("ids", TIMEOUT)
        delivered = ((room, id) for room, ids in by_client for id in ids)
        handled = self._events_in("bench_result")
        return _mismatches(committed, delivered) + _mismatches(committed if self._system.consumer else [], handled)

    def _events_in(self, table: str) -> list[_EventId]:
        with self._engine.connect() as connection:
            rows = connection.execute(text(f"SELECT room, event FROM {table} WHERE event IS NOT NULL"))
            return [(room, event) for room, event in rows]

    @contextmanager
    def _load(self, rate: float, max_commits: float = math.inf) -> Iterator[Load]:
        load = Load(time.time(), rate, max_commits=max_commits)
        self._applications.send(load)
        yield load
        self.events += self._stop_load()

    def _apply_backpressure(self, seconds: float) -> None:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            self._applications.ask(self._delivered() + MAX_BACKLOG, TIMEOUT)
            time.sleep(_BACKPRESSURE_INTERVAL_SECONDS)

    def _delivered(self) -> int:
        """Return how many events from the current load the slowest reader has received."""
        return min(self._read_by(name) for name in self._readers) - self.events

    def _wait_for_readers(self) -> None:
        def have_all() -> bool:
            return all(self._read_by(name) >= self.events for name in self._readers)

        wait_until("the clients and the consumer have all events", have_all)

    def _has_latencies(self) -> bool:
        return all(self._read_by(name) > taken for name, taken in self._taken.items())

    def _stop_load(self) -> int:
        return sum(self._applications.ask("stop", TIMEOUT))

    def _committed(self) -> int:
        """Return the number of commits so far in the current load."""
        return sum(self._applications.ask("count", TIMEOUT))

    def _read_by(self, name: str) -> int:
        since_then: int = self._readers[name].ask("count", TIMEOUT)[0]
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
        """Yield a dictionary that is filled with the block's rate, latencies and CPU time when the block exits."""
        figures: dict[str, float] = {}
        for name in self._readers:
            self._take_latencies(name)
        cpu_before = self._cpu_seconds()
        committed_before = self._committed()
        began = time.perf_counter()
        yield figures
        events = self._committed() - committed_before
        seconds = time.perf_counter() - began
        cpu = {name: used - cpu_before[name] for name, used in self._cpu_seconds().items()}
        figures["per_s"] = events / seconds
        for name in self._readers:
            delays = self._take_latencies(name)
            figures[f"{name}_p50_ms"] = delays.percentile(0.5)
            figures[f"{name}_p99_ms"] = delays.percentile(0.99)
        figures["cores"] = sum(cpu.values()) / seconds
        for name, used in {**cpu, "all": sum(cpu.values())}.items():
            figures[f"cpu_ms_per_event.{name}"] = 1000 * used / max(1, events)

    def _take_latencies(self, name: str) -> Received:
        received: Received = self._readers[name].ask("take", TIMEOUT)[0]
        self._taken[name] += received.count
        return received

    def _cpu_seconds(self) -> dict[str, float]:
        assert self._services.database is not None
        pids = {
            "applications": self._applications.pids,
            "database": [self._services.database.pid],
            "redis": [self._services.redis.pid],
            "hub": self._hub.pids,
            "consumer": self._consumer.pids,
            "worker": self._worker.pids,
        }
        return {name: sum(cpu_seconds_of(pid) for pid in each) for name, each in pids.items()}

    def _row(self, statement: Any) -> Any:
        with self._engine.connect() as connection:
            return connection.execute(statement).one()
