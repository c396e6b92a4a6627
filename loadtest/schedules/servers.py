"""The private database and Redis that schedules run against, with their backups and simulated faults."""

from __future__ import annotations

import dataclasses
import importlib.util
import itertools
import json
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pymysql
import redis
from pymysql.constants import CLIENT
from sqlalchemy import Engine, create_engine, make_url

from loadtest.schedules.clock import Clock
from zzol_relay import migrate
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.events.event import ORIGIN
from zzol_relay.embedded import DatabaseServer, RedisServer
from zzol_relay.recovery.failover.sql import store

_DATABASE_OPTIONS = (
    "innodb-flush-log-at-trx-commit=0",
    "innodb-log-file-size=16M",
    "innodb-stats-persistent=0",
    "innodb-file-per-table=0",
)
# Redis trims only whole stream nodes, which normally hold 100 entries. One entry per node makes trimming exact.
_REDIS_CONFIG = {"stream-node-max-entries": "1"}
_COPY_KEYS = """
redis.call('SELECT', ARGV[2])
redis.call('FLUSHDB')
redis.call('SELECT', ARGV[1])
for _, key in ipairs(redis.call('KEYS', '*')) do
  redis.call('COPY', key, key, 'DB', ARGV[2])
end
"""


def _fastest_engine(url: str) -> Engine:
    """Create an engine without TLS, using the C driver if it is installed.

    The relay copies this engine's connection settings. With TLS, every new connection would load all certificates.
    """
    # Steps run one at a time, so nothing can release a lock while a step waits for it.
    short_lock_timeout = {"init_command": "SET innodb_lock_wait_timeout = 1"}
    if importlib.util.find_spec("MySQLdb"):
        url = url.replace("pymysql", "mysqldb", 1)
        return create_engine(url, pool_size=10, connect_args={"ssl_mode": "DISABLED", **short_lock_timeout})
    return create_engine(url, pool_size=10, connect_args={"ssl_disabled": True, **short_lock_timeout})


@dataclasses.dataclass(frozen=True)
class DeadLetter:
    """A consumer dead letter. ``number`` is the event number."""

    id: int
    number: int
    status: str


class Database:
    """The relay's tables and the consumer's ``effect`` table, plus one backup copy of them all."""

    def __init__(self, url: str, clock: Clock) -> None:
        self._clock = clock
        self.engine = _fastest_engine(url)
        migrate(self.engine)
        login = make_url(url).translate_connect_args(username="user")
        self._connection = pymysql.connect(**login, autocommit=True, client_flag=CLIENT.MULTI_STATEMENTS)
        self._name = login["database"]
        self._name_of_copy = copy = f"{self._name}_copy"
        self._run("CREATE TABLE effect (id INT AUTO_INCREMENT PRIMARY KEY, number INT NOT NULL)")
        self._tables = [name for (name,) in self.rows("SHOW TABLES") if "version" not in name]
        self._run(
            f"CREATE DATABASE {copy}",
            *(f"CREATE TABLE {copy}.{table} LIKE {table}" for table in self._tables),
            f"CREATE TABLE {copy}.server (started BIGINT PRIMARY KEY)",
            f"INSERT INTO {copy}.server VALUES (0)",
            # At this isolation level, copying a table doesn't wait for open transactions.
            "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
        )

    @contextmanager
    def with_own_start_time(self) -> Iterator[None]:
        """Fake the server's start time, which the relay uses to identify the server.

        Within the block, the relay reads the start time from a table, so a single UPDATE simulates a restart.
        """
        started = f"SELECT started FROM {self._name_of_copy}.server"
        with mock.patch.multiple(store, _STARTED=started, _UPTIME=f"UNIX_TIMESTAMP() - ({started})"):
            yield

    def rows(self, query: str) -> Sequence[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(query)
            return list(cursor.fetchall())

    def statuses(self) -> dict[int, str]:
        """Return the status of each outbox row, keyed by event number."""
        return {int(payload): status for payload, status in self.rows("SELECT payload, status FROM zzol_outbox_event")}

    def replaced(self) -> set[int]:
        """Return the numbers of the events that have a REPLACED entry in the table of undone events."""
        listed = self.rows("SELECT payload FROM zzol_outbox_undone WHERE status = 'REPLACED'")
        return {int(payload) for (payload,) in listed}

    def outbox_dead_letters(self) -> list[tuple[uuid.UUID, int]]:
        """Return the event ID and event number of each outbox dead letter, oldest first."""
        rows = self.rows("SELECT event_id, payload FROM zzol_outbox_event WHERE status = 'DEAD_LETTER' ORDER BY id")
        return [(uuid.UUID(bytes=event_id), int(payload)) for event_id, payload in rows]

    def consumer_dead_letters(self) -> list[DeadLetter]:
        """Return the consumer's dead letters, regardless of status, oldest first."""
        rows = self.rows("SELECT id, fields, status FROM zzol_inbox_dead_letter ORDER BY id")
        return [DeadLetter(id_, int(msgspec.msgpack.decode(fields)["data"]), status) for id_, fields, status in rows]

    def empty(self) -> None:
        self._run(*(f"DELETE FROM {table}" for table in self._tables))
        self._truncate_outbox()
        self._set_start_time(self._clock.now() - 3600)

    def back_up(self) -> None:
        self._copy(self._name, self._name_of_copy)

    def restore_backup(self) -> None:
        """Restore the backup. The IDs of the lost rows will be reused."""
        self._truncate_outbox()
        self._copy(self._name_of_copy, self._name)

    def restart(self) -> None:
        self._clock.advance(1)
        self._set_start_time(self._clock.now())

    def close(self) -> None:
        self.engine.dispose()
        self._run(f"DROP DATABASE {self._name_of_copy}")
        self._connection.close()

    def _truncate_outbox(self) -> None:
        """Truncate the outbox tables.

        With DELETE, old rows would linger in the unique indexes until purged, and inserting a row with the same
        sequence number would lock the neighboring index records.
        """
        self._run(*(f"TRUNCATE zzol_outbox_{table}" for table in ("event", "scheduled")))

    def _set_start_time(self, at: float) -> None:
        self._run(f"UPDATE {self._name_of_copy}.server SET started = {int(at)}")

    def _copy(self, source: str, target: str) -> None:
        deletes = (f"DELETE FROM {target}.{table}" for table in self._tables)
        inserts = (f"INSERT INTO {target}.{table} SELECT * FROM {source}.{table}" for table in self._tables)
        self._run("BEGIN", *deletes, *inserts, "COMMIT")

    def _run(self, *statements: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(";".join(statements))
            while cursor.nextset():
                pass


@dataclasses.dataclass(eq=False)
class Entry:
    """A stream entry that was in Redis at some point.

    ``number`` is the event number. ``earlier`` is the history of that Redis at the time the entry was added.
    """

    key: str
    id: str
    number: int
    origin: str
    sequence: int | None
    earlier: Sequence[Entry] = dataclasses.field(repr=False)
    is_trimmed: bool = False
    was_lost: bool = False
    """Whether Redis ever lost the entry. This stays true even if restoring an older copy brings it back."""
    last_seen_at: float = 0.0
    checked_at: list[float] = dataclasses.field(default_factory=list)
    """The start times of the loss checks that ran while the entry was in Redis."""

    @property
    def added_at(self) -> float:
        return entry_order(self.id)[0] / 1000


class Redis:
    """A simulated Redis server: one numbered database on the real server, with its own user and backup copy.

    ``history`` holds the entries that led to the current state, including trimmed ones. ``all_entries`` also includes
    the entries that were lost.
    """

    _server_ids = itertools.count()

    def __init__(self, port: int, number: int) -> None:
        self._number = number
        self._number_of_copy = number + 8
        self._user = f"relay{number}"
        self.url = f"redis://{self._user}:secret@127.0.0.1:{port}/{number}"
        self.client: Any = redis.Redis("127.0.0.1", port, db=number, decode_responses=True, protocol=2)
        self.client.execute_command("ACL", "SETUSER", self._user, "on", ">secret", "~*", "&*", "+@all")
        self.history: list[Entry] = []
        self.all_entries: list[Entry] = []
        self.has_failed = False
        """Whether this Redis has had an outage or lost data."""
        self._history_of_copy: list[Entry] = []

    def empty(self) -> None:
        self.client.flushdb()
        self.history = []
        self.all_entries = []
        self.has_failed = False
        self.copy()
        self.come_up()

    def scan(self, keys: Sequence[str]) -> None:
        """Bring ``history`` up to date. Call it before anything can trim or lose a new entry."""
        for key in keys:
            present = {(id_, int(fields["data"])): fields for id_, fields in self.client.xrange(key)}
            for entry in self.history:
                if entry.key == key:
                    entry.is_trimmed = (entry.id, entry.number) not in present
                    if not entry.is_trimmed:
                        entry.last_seen_at = time.time()
                    present.pop((entry.id, entry.number), None)
            for (id_, number), fields in present.items():
                sequence = int(fields["sequence"]) if "sequence" in fields else None
                new = Entry(key, id_, number, fields.get(ORIGIN, ""), sequence, earlier=tuple(self.history))
                self.history.append(new)
                self.all_entries.append(new)

    def known_origins(self) -> set[str]:
        """Return the database identities that have been registered in this Redis."""
        return set(json.loads(self.client.get("zzol:origins") or "{}"))

    def retentions_ms(self) -> set[str]:
        return {self.client.hget(shard, "retention_ms") for shard in self.client.keys("*:shard")} - {None}

    def copy(self) -> None:
        self.client.eval(_COPY_KEYS, 0, self._number, self._number_of_copy)
        self._history_of_copy = list(self.history)

    def come_back_as_copy(self) -> None:
        self.client.eval(_COPY_KEYS, 0, self._number_of_copy, self._number)
        self._revert_to(self._history_of_copy)

    def come_back_empty(self) -> None:
        self.client.flushdb()
        self._revert_to([])

    def restart(self) -> None:
        """Simulate a restart: change the server ID stored with each shard, and close the relay's connections."""
        for shard in self.client.keys("*:shard"):
            self.client.hset(shard, "server", next(self._server_ids))
        self.client.client_kill_filter(user=self._user)

    def go_down(self) -> None:
        self.has_failed = True
        self.client.execute_command("ACL", "SETUSER", self._user, "off")
        self.client.client_kill_filter(user=self._user)

    def come_up(self) -> None:
        self.client.execute_command("ACL", "SETUSER", self._user, "on")

    def _revert_to(self, history: list[Entry]) -> None:
        self.has_failed = True
        for entry in set(self.history) - set(history):
            entry.was_lost = True
        self.history = list(history)
        self.restart()


@dataclasses.dataclass(frozen=True)
class Servers:
    clock: Clock
    database: Database
    redises: Sequence[Redis]


def _kill(server: DatabaseServer | RedisServer) -> None:
    """Kill the server, because a graceful shutdown would wait for the stopped clock."""
    pid = server.pid
    server.kill()
    Clock.clean_up_after(pid)


@contextmanager
def start_servers(database_url: str = "") -> Iterator[Servers]:
    """Start a private MariaDB and Redis that use the simulated clock.

    If ``database_url`` is given, that empty database replaces the private MariaDB, but is slower. Raises
    ``EmbeddedServiceError`` if MariaDB, Redis or libfaketime is missing.
    """
    with ExitStack() as exits:
        # Keep the clock file in memory if possible, because it is rewritten for every request.
        memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
        clock = Clock(Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="zzol-clock-", dir=memory))))

        class DatabaseWithClock(DatabaseServer):
            def _prepare(self) -> list[str]:
                return clock.command(super()._prepare())

        class RedisWithClock(RedisServer):
            def _prepare(self) -> list[str]:
                return clock.command(super()._prepare())

        redis_server = exits.enter_context(RedisWithClock(config=_REDIS_CONFIG))
        exits.callback(_kill, redis_server)
        if database_url:
            exits.enter_context(clock.in_sessions())
        else:
            database_server = exits.enter_context(DatabaseWithClock(kind="mariadb", options=_DATABASE_OPTIONS))
            exits.callback(_kill, database_server)
            database_url = database_server.url
        database = exits.enter_context(closing(Database(database_url, clock)))
        redises = [Redis(redis_server.port, number) for number in range(2)]
        for each in redises:
            exits.callback(each.client.close)
        yield Servers(clock, database, redises)
