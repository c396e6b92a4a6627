"""The processes of the end-to-end benchmark: applications that commit, a consumer, and a worker that cleans up."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

from loadtest.harness.hub_processes import JSON, Dialect, Received, hub_server
from loadtest.harness.servers import create_tables
from zzol_relay import InboundEvent, Relay, Stream, TelemetryEvent
from zzol_relay.telemetry import ConsumerHandled

__all__ = [
    "APPLICATIONS",
    "CLEANUP_EVERY",
    "DATA_BYTES",
    "ORDER",
    "RELAY",
    "RETENTION",
    "ROOMS",
    "STREAM",
    "THREADS",
    "Application",
    "Handler",
    "Load",
    "System",
    "consumer",
]

APPLICATIONS = 2
THREADS = 4
"""Threads per application."""
ROOMS = 200
"""A multiple of the total thread count, so that each thread has its own rooms and never waits for another's locks."""
DATA_BYTES = 80
RETENTION = 4.0
"""Seconds for which the outbox and the inbox keep a row."""
STREAM = Stream(name="room", groups=True, retention=0)
"""With any other retention, the outbox would keep the stream's rows for over a minute."""
CLEANUP_EVERY = 1.0

_SHORT_RETENTION_SETTINGS: dict[str, Any] = {
    "retention": f"{RETENTION}s",
    "inbox_retention": f"{RETENTION}s",
    # Settings validation rejects such a short retention period unless these two are lowered as well.
    "dedup_window": RETENTION,
    "claim_lease": 1.9,
}
_OFFSET_COMMIT_INTERVAL_SECONDS = 1.0
"""The consumer's heartbeat interval, which is also how often it saves its committed offset.

This must be shorter than ``RETENTION``. If cleanup deleted inbox rows newer than the saved offset, the consumer would
conclude that the database had lost them.
"""
_PAD = "x" * (DATA_BYTES - len(f'{{"t":{time.time_ns()},"pad":""}}'))
ORDER = text("INSERT INTO bench_order (room, event) VALUES (:room, :event)")
"""``event`` is the event's timestamp, which is also its ID within the room, or NULL for a commit without an event."""
_RESULT = text("INSERT INTO bench_result (room, event) VALUES (:room, :event)")


class Load(NamedTuple):
    """A total of ``rate`` commits per second across all applications, from ``start``. Infinity means full speed."""

    start: float
    rate: float
    with_event: bool = True
    max_commits: float = math.inf
    """The applications pause after this many commits in total, until they are sent a higher limit."""


class System(NamedTuple):
    """The tables and processes that make up a deployment of either the relay or the baseline."""

    create_tables: Callable[[Engine], object]
    application: Callable[..., None]
    hub: Callable[..., None]
    dialect: Dialect
    consumer: Callable[..., None] | None
    worker: Callable[..., None]
    count_unpublished: str
    """An SQL query that counts unpublished outbox rows."""
    expiry_columns: Mapping[str, str]
    """Maps each table to the timestamp column from which a row's retention period is measured."""


class Application:
    """Generates load. Each transaction inserts one application row and, optionally, records one event."""

    def __init__(self, commit_event: Callable[[str, Any], None], engine: Engine, number: int) -> None:
        self._commit_event = commit_event
        self._engine = engine
        self._first_indexes = range(number, APPLICATIONS * THREADS, APPLICATIONS)
        self._committed = dict.fromkeys(self._first_indexes, 0)
        self._stopping = threading.Event()
        self._max_commits = math.inf
        self._limit_changed = threading.Condition()

    def serve(self, pipe: Connection) -> None:
        """Run each ``Load`` that arrives, until the pipe closes."""
        with suppress(EOFError):
            pipe.send("ready")
            while True:
                self._run(pipe.recv(), pipe)

    def _run(self, load: Load, pipe: Connection) -> None:
        """Commit until "stop" arrives. Answer every message ("count", a new limit or "stop") with the commit count."""
        self._committed = dict.fromkeys(self._first_indexes, 0)
        self._stopping.clear()
        self._set_limit(load.max_commits)
        with ThreadPoolExecutor(THREADS) as pool:
            threads = [pool.submit(self._commit_loop, load, first) for first in self._first_indexes]
            try:
                while (message := pipe.recv()) != "stop":
                    if message != "count":
                        self._set_limit(message)
                    pipe.send(sum(self._committed.values()))
            finally:
                self._stopping.set()
                self._set_limit(math.inf)
        for thread in threads:
            thread.result()
        pipe.send(sum(self._committed.values()))

    def _set_limit(self, max_commits: float) -> None:
        with self._limit_changed:
            self._max_commits = max_commits
            self._limit_changed.notify_all()

    def _wait_until_allowed(self, index: int) -> None:
        with self._limit_changed:
            self._limit_changed.wait_for(lambda: index < self._max_commits)

    def _commit_loop(self, load: Load, first: int) -> None:
        for index in itertools.count(first, APPLICATIONS * THREADS):
            self._wait_until_allowed(index)
            due = load.start + index / load.rate
            if self._stopping.wait(max(0.0, due - time.time())):
                return
            room = f"r{index % ROOMS}"
            if load.with_event:
                # Measure latency from the scheduled time, so that it includes any delay in starting the commit.
                # At full speed, all events are due at once, so add a nanosecond per round to keep the IDs unique.
                self._commit_event(room, {"t": int(due * 1e9) + index // ROOMS, "pad": _PAD})
            else:
                with self._engine.begin() as connection:
                    connection.execute(ORDER, {"room": room, "event": None})
            self._committed[first] += 1


class Handler:
    """Inserts a row for each event.

    Latency is measured up to the insert, but the event isn't counted until its transaction commits.
    """

    def __init__(self) -> None:
        self._handled = Received(0, [])
        self._lock = threading.Lock()

    def save(self, session: Session, room: str | None, data: Any) -> None:
        """Handle one event."""
        session.execute(_RESULT, {"room": room, "event": data["t"]})
        with self._lock:
            self._handled.latencies.append((time.time_ns() - data["t"]) / 1e6)

    def count_committed(self, events: int) -> None:
        """Add ``events`` to the handled count. Call this after each commit."""
        with self._lock:
            self._handled.count += events

    def serve(self, pipe: Connection) -> None:
        """Serve the same commands as the clients: "count" returns the count; "take" returns and resets the results."""
        with suppress(EOFError):
            pipe.send("ready")
            while True:
                question = pipe.recv()
                with self._lock:
                    pipe.send(self._handled.count if question == "count" else self._handled)
                    if question == "take":
                        self._handled = Received(0, [])


def application(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Run each ``Load`` received from the parent, recording events through a relay."""
    engine = create_engine(database_url, pool_size=THREADS)
    relay = Relay(engine, [STREAM], redis_url=redis_url, worker=False)

    def commit_event(room: str, data: Any) -> None:
        with relay.begin(engine) as connection:
            connection.execute(ORDER, {"room": room, "event": data["t"]})
            relay.record(connection, f"room:{room}", "ordered", data)

    with relay:
        Application(commit_event, engine, number).serve(pipe)


def consumer(
    pipe: Connection, number: int, database_url: str, redis_url: str, linger: float = 0.0, **settings: Any
) -> None:
    """Run ``Handler`` as a consumer in a relay with the given settings."""
    handler = Handler()

    def observe(event: TelemetryEvent) -> None:
        if isinstance(event, ConsumerHandled):
            handler.count_committed(event.applied)

    engine = create_engine(database_url)
    relay = Relay(
        engine,
        [STREAM],
        redis_url=redis_url,
        worker=False,
        observers=[observe],
        **_SHORT_RETENTION_SETTINGS,
        **settings,
    )

    # The default retry delays would outlast the short retention period.
    @relay.consumer("results", stream=STREAM.name, linger=linger, max_attempts=2)
    def save(session: Session, event: InboundEvent) -> None:
        handler.save(session, event.key, event.data)

    with relay:
        handler.serve(pipe)


def worker(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Run the poller and the data loss check, and clean up on the parent's command.

    - "often": clean up repeatedly until the next command.
    - "pause": reply as soon as no cleanup is running.
    - "once": run one cleanup, and reply with (deleted rows, elapsed seconds).
    """
    relay = Relay(database_url, [STREAM], redis_url=redis_url, **_SHORT_RETENTION_SETTINGS)

    def clean_up() -> tuple[int, float]:
        began = time.perf_counter()
        return relay.cleanup() or 0, time.perf_counter() - began

    with relay, suppress(EOFError):
        pipe.send("ready")
        while True:
            command = pipe.recv()
            if command == "often":
                seconds = 0.0
                while not pipe.poll(max(0.0, CLEANUP_EVERY - seconds)):
                    _, seconds = clean_up()
            else:
                pipe.send(clean_up() if command == "once" else "paused")


RELAY = System(
    create_tables=create_tables,
    application=application,
    hub=partial(hub_server, stream=STREAM),
    dialect=JSON,
    consumer=partial(consumer, heartbeat_interval=_OFFSET_COMMIT_INTERVAL_SECONDS),
    worker=worker,
    count_unpublished="SELECT COUNT(*) FROM zzol_outbox_event WHERE status != 'PUBLISHED'",
    expiry_columns={"zzol_outbox_event": "due_at", "zzol_inbox_event": "processed_at"},
)
