"""The processes on an event's whole way: applications that commit, a consumer, and a worker that cleans up."""

from __future__ import annotations

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

from loadtest.harness.hub_processes import Received
from zzol_relay import InboundEvent, Relay, Stream, TelemetryEvent
from zzol_relay.core.telemetry import ConsumerHandled

__all__ = [
    "APPLICATIONS",
    "CLEANUP_EVERY",
    "DATA_BYTES",
    "RETENTION",
    "ROOMS",
    "STREAM",
    "THREADS",
    "Load",
    "application",
    "consumer",
    "worker",
]

STREAM = Stream(name="room", groups=True, retention=30)
APPLICATIONS = 2
THREADS = 4
"""Of each application."""
ROOMS = 200
"""A multiple of all threads, so that each has its own rooms, and none waits for another."""
DATA_BYTES = 80
RETENTION = 4.0
"""Seconds for which the outbox and the inbox keep a row."""
CLEANUP_EVERY = 1.0

_SHORT_LIVED: dict[str, Any] = {
    "retention": RETENTION,
    "inbox_retention": RETENTION,
    # The settings accept so short a retention only with these two.
    "dedup_window": RETENTION,
    "claim_lease": 1.9,
}
_BOOKMARK_EVERY = 1.0
"""A consumer saves its bookmark with each heartbeat. If the cleanup deleted newer inbox rows before that, the consumer
would conclude that the database has lost them."""
_PAD = "x" * (DATA_BYTES - len(f'{{"t":{time.time_ns()},"pad":""}}'))
_ORDER = text("INSERT INTO bench_order (room) VALUES (:room)")
_RESULT = text("INSERT INTO bench_result (room) VALUES (:room)")


class Load(NamedTuple):
    """From ``start`` on, all applications together commit ``rate`` times a second, or as often as they can."""

    start: float
    rate: float
    with_event: bool = True


class _Application:
    """Each transaction inserts one row of its own, and records one event."""

    def __init__(self, relay: Relay, engine: Engine, number: int) -> None:
        self._relay = relay
        self._engine = engine
        self._first_turns = range(number, APPLICATIONS * THREADS, APPLICATIONS)
        self._committed = dict.fromkeys(self._first_turns, 0)
        self._stopping = threading.Event()

    def run(self, load: Load, pipe: Connection) -> None:
        """Commit until "stop" comes. Answers this, and each message before it, with the number of commits."""
        self._committed = dict.fromkeys(self._first_turns, 0)
        self._stopping.clear()
        with ThreadPoolExecutor(THREADS) as pool:
            threads = [pool.submit(self._take_turns, load, first) for first in self._first_turns]
            try:
                while pipe.recv() != "stop":
                    pipe.send(sum(self._committed.values()))
            finally:
                self._stopping.set()
        for thread in threads:
            thread.result()
        pipe.send(sum(self._committed.values()))

    def _take_turns(self, load: Load, first: int) -> None:
        for turn in itertools.count(first, APPLICATIONS * THREADS):
            due = load.start + turn / load.rate
            if self._stopping.wait(max(0.0, due - time.time())):
                return
            room = f"r{turn % ROOMS}"
            if load.with_event:
                with self._relay.begin(self._engine) as connection:
                    connection.execute(_ORDER, {"room": room})
                    # Delays count from the planned time, so they include the wait of a commit that is late.
                    self._relay.record(connection, f"room:{room}", "ordered", {"t": int(due * 1e9), "pad": _PAD})
            else:
                with self._engine.begin() as connection:
                    connection.execute(_ORDER, {"room": room})
            self._committed[first] += 1


def application(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Runs each ``Load`` that it is sent."""
    engine = create_engine(database_url, pool_size=THREADS)
    with Relay(engine, [STREAM], redis_url=redis_url, worker=False) as relay, suppress(EOFError):
        commits = _Application(relay, engine, number)
        pipe.send("ready")
        while True:
            commits.run(pipe.recv(), pipe)


def consumer(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Inserts a row for each event. Like the clients, it answers "count", and "take" with the ``Received``.

    An event counts when its transaction is committed. Its delay ends when the handler has inserted the row.
    """
    handled = Received(0, [])
    lock = threading.Lock()

    def observe(event: TelemetryEvent) -> None:
        if isinstance(event, ConsumerHandled):
            with lock:
                handled.count += event.applied

    relay = Relay(
        create_engine(database_url),
        [STREAM],
        redis_url=redis_url,
        worker=False,
        observers=[observe],
        heartbeat_interval=_BOOKMARK_EVERY,
        **_SHORT_LIVED,
    )

    @relay.consumer("results", stream=STREAM.name)
    def save(session: Session, event: InboundEvent) -> None:
        session.execute(_RESULT, {"room": event.key})
        with lock:
            handled.latencies.append((time.time_ns() - event.data["t"]) / 1e6)

    with relay, suppress(EOFError):
        pipe.send("ready")
        while True:
            question = pipe.recv()
            with lock:
                pipe.send(handled.count if question == "count" else handled)
                if question == "take":
                    handled = Received(0, [])


def worker(pipe: Connection, number: int, database_url: str, redis_url: str) -> None:
    """Runs the poller and the loss check. It cleans up again and again after "often", until the next message.

    It answers "pause" when no cleanup runs, and "once" with the rows and the seconds of one cleanup.
    """
    relay = Relay(database_url, [STREAM], redis_url=redis_url, **_SHORT_LIVED)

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
