"""SQL statements for the test helpers.

A *timer* is a scheduled event that hasn't fired yet.
"""

from __future__ import annotations

import uuid
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple, Protocol
from unittest import mock

from sqlalchemy import Connection, Engine, event, func, inspect, select, table, text, update
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.pool import PoolProxiedConnection

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS
from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import error_code, is_lock_timeout
from zzol_relay.base.database.dialect import from_now, seconds_since, unconverted, utc_now
from zzol_relay.base.database.failed_attempts import is_retrying
from zzol_relay.base.database.row_status import UNPUBLISHED
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.effective_settings.sql import SETTINGS_ROWS
from zzol_relay.base.events.event import Event
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.scheduled.scheduled_events import ScheduledEvents
from zzol_relay.outbox.scheduled.sql.store import scheduled_values

_TRANSACTIONS_WITH_LOCKS = text(
    "SELECT id FROM information_schema.processlist JOIN information_schema.innodb_trx ON trx_mysql_thread_id = id"
    " WHERE db = DATABASE() AND id <> CONNECTION_ID() AND trx_lock_structs > 0"
)
_NEEDS_PRIVILEGE = 1227
_GRACE_PERIOD_SECONDS = 5
"""How long another engine's transaction gets to finish before it is killed. A test thread may still be running."""
_LOCK_TIMEOUT_SECONDS = 50
"""The server's default ``innodb_lock_wait_timeout``."""
_NO_DELAY = timedelta(microseconds=2)
"""Anything less counts as no delay, because such a timer is stored as due a microsecond after its creation."""


class Queries(Protocol):
    """The part of ``Database`` that a test can also provide, on its own connection."""

    @property
    def tables(self) -> Tables: ...
    def read(self, name: str, statement: Any, /) -> Sequence[Any]: ...
    def run(self, name: str, work: Callable[[Connection], Any], /) -> Any: ...


class Timer(NamedTuple):
    """A pending scheduled event or retry. ``left`` is the time until it is due, and ``delay`` is its total delay."""

    left: timedelta
    delay: timedelta


def read_timers(database: Queries) -> dict[bytes, Timer]:
    """Return the pending scheduled events by event ID. A row ID wouldn't do, because a name reuses its row."""
    c = database.tables.scheduled.c
    waiting = select(c.event_id, *unconverted(c.due_at, c.created_at), utc_now()).where(c.due_at.is_not(None))
    rows = database.read("testing", waiting)
    return {
        bytes(id_): Timer(left=due - now, delay=timedelta(0) if due - created < _NO_DELAY else due - created)
        for id_, due, created, now in rows
    }


@contextmanager
def holding_timers(timers: ScheduledEvents, database: Database) -> Iterator[None]:
    """Keep real time from firing timers within the block, by restricting the loop to timers with no delay."""
    c = database.tables.scheduled.c
    store = timers._store
    delay = seconds_since(c.created_at) - seconds_since(c.due_at)
    with mock.patch.object(store, "_due", store._due.where(delay < _NO_DELAY.total_seconds())):
        yield


def make_timers_due(database: Database, ids: Collection[bytes]) -> None:
    scheduled = database.tables.scheduled
    c = scheduled.c
    make_due = update(scheduled).where(c.due_at.is_not(None)).values(due_at=c.created_at)

    def work(connection: Connection) -> None:
        for id_ in ids:
            connection.execute(make_due.where(c.event_id == id_))

    database.run("testing", work)


def move_timers(database: Queries, left: Mapping[bytes, timedelta]) -> None:
    """Reschedule each timer to fire after its remaining time in ``left``."""
    scheduled = database.tables.scheduled
    waiting = update(scheduled).where(scheduled.c.due_at.is_not(None))

    def work(connection: Connection) -> None:
        # Read the clock once, so that timers that are due at the same time keep their order.
        now = connection.execute(select(from_now(0))).scalar_one()
        for id_, time_left in left.items():
            connection.execute(waiting.where(scheduled.c.event_id == id_).values(due_at=now + time_left))

    database.run("testing", work)


def add_due_timer(database: Database, row: OutgoingEvent) -> None:
    add = database.tables.scheduled.insert().values(due_at=utc_now(), created_at=utc_now(), **scheduled_values(row))
    database.run("testing", lambda connection: connection.execute(add))


def end_timers(database: Queries, ids: Collection[bytes]) -> list[Any]:
    """Mark the timers as fired. Return the rows of those that were still waiting, in the scheduler's order."""
    scheduled = database.tables.scheduled
    c = scheduled.c
    waiting = (c.event_id.in_(ids), c.due_at.is_not(None))
    rows = database.read("testing", select(*unconverted(*c)).where(*waiting).order_by(c.id).with_for_update())
    end = update(scheduled).where(*waiting).values(due_at=None, ended_at=utc_now())
    database.run("testing", lambda connection: connection.execute(end))
    return list(rows)


def read_outbox(database: Queries, *, after: int) -> Sequence[Any]:
    outbox = database.tables.outbox
    return database.read("testing", select(*unconverted(*outbox.c)).where(outbox.c.id > after).order_by(outbox.c.id))


def read_unpublished_count(database: Database) -> int:
    is_unpublished = database.tables.outbox.c.status.in_(sorted(status.value for status in UNPUBLISHED))
    return int(database.read("testing", select(func.count()).where(is_unpublished))[0][0])


def read_handled(database: Queries, event_ids: Sequence[uuid.UUID]) -> set[tuple[str, uuid.UUID]]:
    """Return the consumer and the event ID of these events' inbox rows."""
    c = database.tables.inbox.c
    batches = batched([each.bytes for each in event_ids], MAX_KEYS)
    queries = (select(c.consumer, c.event_id).where(c.event_id.in_(batch)) for batch in batches)
    return {(name, uuid.UUID(bytes=bytes(id_))) for query in queries for name, id_ in database.read("testing", query)}


def add_to_inbox(database: Queries, consumer: str, event: Event, outcome: str) -> None:
    assert event.event_id is not None
    row = {"consumer": consumer, "event_id": event.event_id.bytes, "channel": event.channel, "outcome": outcome}
    add = database.tables.inbox.insert().values(**row, sequence=event.sequence, processed_at=utc_now())
    database.run("testing", lambda connection: connection.execute(add))


def read_uncanceled(database: Database, ids: Collection[bytes], connection: Connection | None) -> set[bytes]:
    """Return those of the timers that are waiting or have fired. ``connection`` also sees its uncommitted ones."""
    timer = database.tables.scheduled.c
    outbox = database.tables.outbox.c
    waiting = select(timer.event_id).where(timer.event_id.in_(ids), timer.due_at.is_not(None))
    query = waiting.union(select(outbox.event_id).where(outbox.event_id.in_(ids)))
    rows = database.read("testing", query) if connection is None else bytes_safe(connection).execute(query)
    return {bytes(id_) for (id_,) in rows}


class Retry(NamedTuple):
    """The backoff of a consumer's event after this many tries."""

    consumer: str
    event_id: uuid.UUID
    tries: int


def read_retries(database: Database, consumers: Collection[str]) -> dict[Retry, Timer]:
    c = database.tables.failure.c
    waiting = select(c.consumer, c.event_id, c.attempts, c.next_at, c.last_at, utc_now())
    rows = database.read("testing", waiting.where(c.consumer.in_(list(consumers)), is_retrying(database.tables)))
    return {
        Retry(consumer, uuid.UUID(bytes=bytes(id_)), tries): Timer(left=due - now, delay=due - failed)
        for consumer, id_, tries, due, failed, now in rows
    }


def move_retries(database: Database, left: Mapping[Retry, timedelta]) -> None:
    """Make each retry due after its remaining time in ``left``."""
    failure = database.tables.failure

    def work(connection: Connection) -> None:
        for retry, time_left in left.items():
            of_retry = update(failure).filter_by(consumer=retry.consumer, event_id=retry.event_id.bytes)
            connection.execute(of_retry.values(next_at=from_now(time_left.total_seconds())))

    database.run("testing", work)


def empty_relay_tables(database: Database) -> None:
    """Delete the relay's rows, except for the streams that the stored procedures need."""
    tables = database.tables

    def work(connection: Connection) -> None:
        for each in tables.metadata.sorted_tables:
            if each not in (tables.stream, tables.layout):
                connection.execute(each.delete())

    database.run("testing", work)


def forget_stored_values(database: Database) -> None:
    """Delete the deployment's stored settings, then close the connection used to do so."""
    lease_table = database.tables.lease
    delete = lease_table.delete().where(lease_table.c.name.in_(SETTINGS_ROWS))
    try:
        database.run("testing", lambda connection: connection.execute(delete))
    finally:
        database.dispose()


class Cleaner:
    """Empties an engine's database after a test, first ending any transactions that are still open.

    A test that fails inside a transaction leaves it open, because the traceback keeps the session alive.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._checked_out: weakref.WeakSet[PoolProxiedConnection] = weakref.WeakSet()
        event.listen(engine, "checkout", self._on_checkout)

    def empty(self) -> None:
        for connection in list(self._checked_out):
            if connection.is_valid:
                connection.invalidate()
        try:
            self._delete_rows(lock_timeout=_GRACE_PERIOD_SECONDS)
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
            self._end_transactions_of_other_engines()
            self._delete_rows(lock_timeout=_LOCK_TIMEOUT_SECONDS)

    def _on_checkout(self, _connection: Any, _record: Any, checked_out: PoolProxiedConnection) -> None:
        self._checked_out.add(checked_out)

    def _delete_rows(self, lock_timeout: int) -> None:
        names = [name for name in inspect(self._engine).get_table_names() if not name.endswith("alembic_version")]
        with self._engine.begin() as connection:
            connection.execute(text(f"SET SESSION foreign_key_checks = 0, innodb_lock_wait_timeout = {lock_timeout}"))
            for name in names:
                connection.execute(table(name).delete())

    def _end_transactions_of_other_engines(self) -> None:
        with self._engine.connect() as connection:
            for id_ in _holders_of_locks(connection):
                # The connection may have closed in the meantime.
                with suppress(DBAPIError):
                    connection.execute(text(f"KILL {int(id_)}"))


def _holders_of_locks(connection: Connection) -> Sequence[int]:
    """Return the IDs of other connections that hold locks.

    Without the PROCESS privilege, the result is empty and the caller can only wait for the locks.
    """
    try:
        return connection.execute(_TRANSACTIONS_WITH_LOCKS).scalars().all()
    except DBAPIError as error:
        if error_code(error) != _NEEDS_PRIVILEGE:
            raise
        return []
