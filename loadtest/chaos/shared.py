"""Definitions shared by the processes of a chaos run: streams, ground-truth tables and action logs."""

from __future__ import annotations

import faulthandler
import os
import signal
import threading
import time
from collections.abc import Collection
from pathlib import Path

from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.orm import Session

from zzol_relay import Event, Settings, Stream
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.hub import Tokens

__all__ = [
    "ACCOUNTS",
    "ALL_KEYS",
    "BUSY_ROOMS",
    "CALM",
    "CONSUMED",
    "CONSUMER_LEASE_SECONDS",
    "DURABLE",
    "GENTLE",
    "HEARD",
    "LIMITS",
    "MAX_SHARDS",
    "MIN_UNDONE_EVENTS",
    "RECEIVED",
    "TABLES",
    "TAPPED",
    "TAPS",
    "TOKENS",
    "TOLD",
    "ActionLog",
    "application_engine",
    "remember",
    "stop_event",
    "streams",
]

DURABLE = "chat"
"""The durable stream. The ordinary one is ``room``."""
TAPS = "taps"
"""The stream for taps, the messages that players publish. Only the hubs declare it."""
_SHARDS = 4
_LONG_RETENTION = 3600.0
MAX_SHARDS = 6
CONSUMED = stream_keys("zzol", "room", _SHARDS)
"""The keys of the shards that the consumer reads before any resharding."""
ALL_KEYS = (*stream_keys("zzol", "room", MAX_SHARDS), *stream_keys("zzol", DURABLE, MAX_SHARDS))
HEARD = "heard"
"""The suffix of the files that log what the subscriptions received."""
TOLD = "told"
"""The file that logs the subscriptions' ``on_loss`` calls."""
RECEIVED = "received"
"""The file that logs what the hubs' clients received."""
TAPPED = "tapped"
"""The file that logs the players' taps and the replies."""
CALM = "calm"
"""A marker file that appears when the faults have ended."""
GENTLE = "gentle"
"""A marker file that makes the producers slow down enough for the consumer to keep up."""
TOKENS = Tokens({"chaos": "the key of the tokens of a chaos run"}, subscriptions=True)
MIN_UNDONE_EVENTS = 5
"""The minimum number of published events that the first setback must undo."""
CONSUMER_LEASE_SECONDS = 3
ACCOUNTS = 4
BUSY_ROOMS = 4
LIMITS = {"connect_timeout": 5, "read_timeout": 5, "write_timeout": 5, "init_command": "SET innodb_lock_wait_timeout=3"}

TABLES = (
    # Each transaction also writes its event IDs here, giving an independent record of what was committed.
    "CREATE TABLE chaos_committed (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL)",
    "CREATE TABLE chaos_cancelled (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL)",
    # What the consumer handled, in order, with the time and process ID of each call.
    "CREATE TABLE chaos_handled (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL, entry_id TEXT,"
    " at DOUBLE, process INT)",
    # What the payout task's callbacks committed, in order. A refund has no receipt.
    "CREATE TABLE chaos_settled (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL, entry_id TEXT,"
    " receipt TEXT)",
    "CREATE TABLE chaos_ranking (id INT PRIMARY KEY, points INT NOT NULL DEFAULT 0)",
    "INSERT INTO chaos_ranking (id) VALUES (0), (1), (2), (3)",
    # Transactions lock these rows in random order to cause deadlocks.
    "CREATE TABLE chaos_account (id INT PRIMARY KEY, touched INT NOT NULL DEFAULT 0)",
    f"INSERT INTO chaos_account (id) VALUES {', '.join(f'({number})' for number in range(ACCOUNTS))}",
    # After a deadlock the server rolls back the whole transaction, but this procedure hides it from its caller.
    "CREATE PROCEDURE chaos_touch(one INT, other INT) BEGIN"
    " DECLARE CONTINUE HANDLER FOR 1213 SET @caught = 1; SET @caught = 0;"
    " UPDATE chaos_account SET touched = touched + 1 WHERE id = one; DO SLEEP(0.02);"
    " UPDATE chaos_account SET touched = touched + 1 WHERE id = other; END",
)


def streams(activities: Collection[str]) -> tuple[Stream, Stream]:
    """Return the ordinary stream and the durable stream.

    Producers write to both. The consumer reads the ordinary stream and replies to some events on the durable one.

    The relay can list an undone event only while it is still in Redis, so in runs with setbacks, the durable stream
    always has the long retention period.
    """
    retention = 5.0 if "short-retention" in activities else _LONG_RETENTION
    durable_retention = _LONG_RETENTION if "setbacks" in activities else retention
    return (
        Stream(name="room", shards=_SHARDS, retention=retention, groups=True),
        Stream(name=DURABLE, shards=2, retention=durable_retention, durable=True),
    )


def application_engine() -> Engine:
    """Create an engine with the timeouts that any application needs in case the database stops responding."""
    return create_engine(Settings.load().database_url, connect_args=LIMITS, pool_pre_ping=True)


def remember(target: Session | Connection, *events: Event) -> None:
    """Add the events to ``chaos_committed``, in the same transaction that recorded them."""
    statement = text("INSERT INTO chaos_committed (event_id) VALUES (:id)")
    target.execute(statement, [{"id": event.event_id.bytes} for event in events if event.event_id])


class ActionLog:
    """A log with one timestamped line per action. No written line is lost if the process is killed."""

    def __init__(self, path: Path) -> None:
        # Use unbuffered I/O, so that the kernel has each line by the time write() returns.
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def write(self, line: str) -> None:
        """Append a line. Thread-safe."""
        os.write(self._file, f"{time.time():.3f} {line}\n".encode())


def stop_event() -> threading.Event:
    """Return an event that is set on SIGTERM. Dump all thread stacks if the process is still running 20 s later.

    Call this before starting any threads, so that they all inherit a signal mask that blocks SIGTERM. A dedicated
    thread waits for the signal. A Python signal handler wouldn't do: it runs only in the main thread, which stays
    asleep if another thread receives the signal.
    """
    event = threading.Event()

    def wait_for_signal() -> None:
        signal.sigwait({signal.SIGTERM})
        faulthandler.dump_traceback_later(20.0)
        event.set()

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=wait_for_signal, name="sigterm", daemon=True).start()
    return event
