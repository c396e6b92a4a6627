"""What the processes of a chaos run share: the streams, the ground-truth tables, and a log of their actions.

A setback is a database failover or restore that loses commits. A tap is a message that a client publishes.
"""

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
"""The stream of the players. Only the hubs declare it."""
_SHARDS = 4
_LONG_RETENTION = 3600.0
MAX_SHARDS = 6
CONSUMED = stream_keys("zzol", "room", _SHARDS)
"""The shards that the consumer reads at the beginning."""
ALL_KEYS = (*stream_keys("zzol", "room", MAX_SHARDS), *stream_keys("zzol", DURABLE, MAX_SHARDS))
HEARD = "heard"
"""The suffix of the files that log what the subscriptions received."""
TOLD = "told"
"""The file that logs their ``on_loss`` calls."""
RECEIVED = "received"
"""The file with what the WebSocket clients received."""
TAPPED = "tapped"
"""The file that logs the players' taps and the replies."""
CALM = "calm"
"""This file exists when the faults are over."""
GENTLE = "gentle"
"""While this file exists, the producers send so little that the consumer keeps up."""
TOKENS = Tokens({"chaos": "the key of the tokens of a chaos run"}, subscriptions=True)
MIN_UNDONE_EVENTS = 5
"""The first setback undoes at least this many events that were sent."""
ACCOUNTS = 4
BUSY_ROOMS = 4
LIMITS = {"connect_timeout": 5, "read_timeout": 5, "write_timeout": 5, "init_command": "SET innodb_lock_wait_timeout=3"}

TABLES = (
    # Each transaction writes its events here too, so this table says what was committed.
    "CREATE TABLE chaos_committed (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL)",
    "CREATE TABLE chaos_cancelled (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL)",
    # What the consumer handled, in order.
    "CREATE TABLE chaos_handled (id BIGINT AUTO_INCREMENT PRIMARY KEY, event_id BINARY(16) NOT NULL, entry_id TEXT)",
    "CREATE TABLE chaos_ranking (id INT PRIMARY KEY, points INT NOT NULL DEFAULT 0)",
    "INSERT INTO chaos_ranking (id) VALUES (0), (1), (2), (3)",
    # Transactions lock these rows in any order, which causes deadlocks.
    "CREATE TABLE chaos_account (id INT PRIMARY KEY, touched INT NOT NULL DEFAULT 0)",
    f"INSERT INTO chaos_account (id) VALUES {', '.join(f'({number})' for number in range(ACCOUNTS))}",
    # After a deadlock the server rolls back the whole transaction, but this procedure hides it from its caller.
    "CREATE PROCEDURE chaos_touch(one INT, other INT) BEGIN"
    " DECLARE CONTINUE HANDLER FOR 1213 SET @caught = 1; SET @caught = 0;"
    " UPDATE chaos_account SET touched = touched + 1 WHERE id = one; DO SLEEP(0.02);"
    " UPDATE chaos_account SET touched = touched + 1 WHERE id = other; END",
)


def streams(activities: Collection[str]) -> tuple[Stream, Stream]:
    """The two streams.

    Producers write to both. A consumer reads the first, and answers some of its events in the second.

    An undone event can be listed only while Redis has it. So with setbacks, the second always keeps its entries.
    """
    retention = 5.0 if "short-retention" in activities else _LONG_RETENTION
    durable_retention = _LONG_RETENTION if "setbacks" in activities else retention
    return (
        Stream(name="room", shards=_SHARDS, retention=retention, groups=True),
        Stream(name=DURABLE, shards=2, retention=durable_retention, durable=True),
    )


def application_engine() -> Engine:
    """An engine with the limits that every application should have, in case the database does not respond."""
    return create_engine(Settings.load().database_url, connect_args=LIMITS, pool_pre_ping=True)


def remember(target: Session | Connection, *events: Event) -> None:
    """Write in the same transaction that these events were recorded."""
    statement = text("INSERT INTO chaos_committed (event_id) VALUES (:id)")
    target.execute(statement, [{"id": event.event_id.bytes} for event in events if event.event_id])


class ActionLog:
    """A file with one line for each thing that a process did. It survives when the process is killed."""

    def __init__(self, path: Path) -> None:
        # Without a buffer, so that the kernel has each line when write() returns.
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def write(self, line: str) -> None:
        """Append a line. Thread-safe."""
        os.write(self._file, f"{time.time():.3f} {line}\n".encode())


def stop_event() -> threading.Event:
    """An event that SIGTERM sets. If the process still runs 20 s later, it logs what its threads are doing.

    Call it before any thread starts. A handler would run only in the main thread, which sleeps on if another thread
    receives the signal. So all threads block it, and one waits for it.
    """
    event = threading.Event()

    def wait_for_signal() -> None:
        signal.sigwait({signal.SIGTERM})
        faulthandler.dump_traceback_later(20.0)
        event.set()

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=wait_for_signal, name="sigterm", daemon=True).start()
    return event
