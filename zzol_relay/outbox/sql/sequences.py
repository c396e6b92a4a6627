"""Gives events their sequences, in the caller's transaction. Each channel then stays locked until the commit.

One event takes one statement, whose reply has the number. Any number of events take two: one locks their channels and
raises the counters, and one reads the counters.
"""

# ruff: noqa: S608 - the statements hold only names of tables and numbers; all else is a parameter

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Table, bindparam, case, func, select, update
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.batches import batched_by_size
from zzol_relay.base.database.connections.errors import error_code, is_lock_timeout
from zzol_relay.base.database.connections.foreign_session import on_latest
from zzol_relay.base.database.connections.interrupted import OutOfStepError
from zzol_relay.base.errors import SequenceError
from zzol_relay.base.events.event import Event
from zzol_relay.outbox.sql.prepared import PreparedSql

_LOCKED_ON_MYSQL = 3572
"""MySQL's error for NOWAIT. MariaDB reports a lock timeout."""
_CHANNEL_OVERHEAD_BYTES = 100
"""An upper bound on a statement's bytes per channel, without its name. This also limits the number of channels."""


class Numbers(NamedTuple):
    """The sequence of an event, and the one before it in its channel."""

    sequence: int
    previous: int


class Sequences:
    """Allocates per-channel sequence numbers.

    ``counters`` has the last sequence of each channel. The values of one statement take at most ``max_bytes``.
    """

    def __init__(self, counters: Table, max_bytes: int) -> None:
        from sqlalchemy.dialects import sqlite  # "import zzol_relay" need not load it

        self._counters = counters
        self._max_bytes = max_bytes
        last = counters.c.last_sequence
        # One upsert, because SELECT FOR UPDATE deadlocks on new channels. LAST_INSERT_ID(expr) returns the number with
        # the statement's own reply.
        upsert = mysql.insert(counters).values(last_sequence=func.last_insert_id(1))
        upsert = upsert.on_duplicate_key_update(last_sequence=func.last_insert_id(last + 1))
        self._next_sequence = PreparedSql(upsert)
        # The same for a number given by the caller. It also returns the channel's next number, and not the given one.
        given: Any = bindparam("given")
        reserve = mysql.insert(counters).values(last_sequence=given + func.last_insert_id(1) - 1)
        is_higher = func.last_insert_id(last + 1) <= given
        self._reserve_sequence = PreparedSql(
            reserve.on_duplicate_key_update(last_sequence=case((is_higher, given), else_=last))
        )
        # With a label, because ProxySQL answers a plain SELECT LAST_INSERT_ID() itself, from the last reply.
        self._read_number = PreparedSql(select(func.last_insert_id().label("next_sequence")))
        # This changes nothing. But a SQLite transaction must begin with a write: one that reads first fails at its
        # first write if another has committed since.
        lock = sqlite.insert(counters).values(last_sequence=0)
        lock = lock.on_conflict_do_update(index_elements=["channel"], set_={"last_sequence": last})
        self._lock_on_sqlite = lock.returning(last)

    def allocate(self, connection: Connection, events: Sequence[Event]) -> list[Numbers]:
        """The numbers of each of these ordered events. Their channels are locked in the order of the events.

        Raises ``SequenceError`` if the caller gave a sequence that is not above the channel's last one. Then roll back
        to a savepoint, unless there was only one event.
        """
        if connection.dialect.name == "sqlite":
            return [self._of_one_on_sqlite(connection, event) for event in events]
        if len(events) == 1:
            return [self._of_one(connection, events[0])]
        return self._of_several(connection, events)

    def try_lock(self, connection: Connection, channel: str) -> bool:
        """Lock the channel, unless another transaction holds it. Not for SQLite."""
        table = connection.dialect.identifier_preparer.format_table(self._counters)
        statement = f"{on_latest(connection)}SELECT last_sequence FROM {table} WHERE channel = %s FOR UPDATE"
        if connection.exec_driver_sql("SELECT @@innodb_rollback_on_timeout").scalar():
            # A failed NOWAIT would undo the application's transaction. Here a channel without a row counts as held.
            return connection.exec_driver_sql(f"{statement} SKIP LOCKED", (channel,)).first() is not None
        try:
            connection.exec_driver_sql(f"{statement} NOWAIT", (channel,)).close()
        except DBAPIError as error:
            if is_lock_timeout(error) or error_code(error) == _LOCKED_ON_MYSQL:
                return False
            raise
        return True

    def _of_one_on_sqlite(self, connection: Connection, event: Event) -> Numbers:
        last = int(connection.execute(self._lock_on_sqlite, {"channel": event.channel}).scalar_one())
        numbers = _numbers_after(last, event)
        changed = update(self._counters).where(self._counters.c.channel == event.channel)
        connection.execute(changed.values(last_sequence=numbers.sequence))
        return numbers

    def _of_one(self, connection: Connection, event: Event) -> Numbers:
        key = {"channel": event.channel}
        if event.sequence is None:
            next_number = self._next_number(connection, self._next_sequence, key)
        else:
            next_number = self._next_number(connection, self._reserve_sequence, {**key, "given": event.sequence})
        return _numbers_after(next_number - 1, event)

    def _next_number(self, connection: Connection, upsert: PreparedSql, values: dict[str, Any]) -> int:
        """Run an upsert of a channel. Returns the number after the last one that the channel had before."""
        reply = upsert.execute(connection, values, on_latest(connection))
        # The server counts 1 for a new channel, whose next number is 1.
        is_new_channel = upsert is self._next_sequence and reply.rowcount == 1
        if is_new_channel and (reply.lastrowid or 0) > 1:
            raise OutOfStepError
        if reply.lastrowid:
            return int(reply.lastrowid)
        # If the table has a trigger, as during pt-online-schema-change, the reply has 0. The session has the number.
        found = self._read_number.execute(connection, {})
        if not found.returns_rows:
            raise OutOfStepError
        return int(found.scalar_one())

    def _of_several(self, connection: Connection, events: Sequence[Event]) -> list[Numbers]:
        counts = Counter(event.channel for event in events)
        self._increment(connection, counts)
        stored = self._read(connection, list(counts))
        last = {channel: stored[channel] - count for channel, count in counts.items()}
        numbers = []
        for event in events:
            numbers.append(_numbers_after(last[event.channel], event))
            last[event.channel] = numbers[-1].sequence
        # A sequence that the caller has given may leave out numbers.
        left_out = {channel: last[channel] - stored[channel] for channel in last if last[channel] > stored[channel]}
        self._increment(connection, left_out)
        return numbers

    def _increment(self, connection: Connection, steps: Mapping[str, int]) -> None:
        """Add to the counters of these channels. The server locks them in the given order."""
        table = connection.dialect.identifier_preparer.format_table(self._counters)
        for channels in batched_by_size(list(steps), _bytes_of, self._max_bytes):
            rows = ", ".join(f"(%s, {steps[channel]})" for channel in channels)
            # MySQL has deprecated VALUES(last_sequence), and MariaDB lacks what replaces it.
            step = " ".join(f"WHEN %s THEN {steps[channel]}" for channel in channels)
            connection.exec_driver_sql(
                f"{on_latest(connection)}INSERT INTO {table} (channel, last_sequence) VALUES {rows}"
                f" ON DUPLICATE KEY UPDATE last_sequence = last_sequence + CASE channel {step} END",
                (*channels, *channels),
            )

    def _read(self, connection: Connection, locked: Sequence[str]) -> dict[str, int]:
        """The counters of channels that this transaction has locked.

        A read without a lock would begin the caller's snapshot. And for a list in ``IN (...)``, the server may scan a
        small table, and wait for the channels of other transactions. So this is a join, which looks up each row.
        """
        table = connection.dialect.identifier_preparer.format_table(self._counters)
        counters: dict[str, int] = {}
        for channels in batched_by_size(locked, _bytes_of, self._max_bytes):
            wanted = " UNION ALL ".join(f"SELECT {position} AS place, %s AS name" for position in range(len(channels)))
            found = connection.exec_driver_sql(
                f"{on_latest(connection)}SELECT place, last_sequence FROM ({wanted}) AS wanted"
                f" STRAIGHT_JOIN {table} FORCE INDEX (PRIMARY) ON channel = CONVERT(name USING utf8mb4)"
                # The session may have a lower sql_select_limit.
                f" LIMIT {len(channels)} FOR UPDATE",
                tuple(channels),
            )
            if not found.returns_rows:
                raise OutOfStepError
            counters.update((channels[position], int(last)) for position, last in found)
        return counters


def _numbers_after(last: int, event: Event) -> Numbers:
    sequence = last + 1 if event.sequence is None else event.sequence
    if sequence <= last:
        raise SequenceError(event.channel, sequence, last)
    return Numbers(sequence, last)


def _bytes_of(channel: str) -> int:
    """A statement has the name twice, and the driver may escape each byte."""
    return 4 * len(channel.encode()) + _CHANNEL_OVERHEAD_BYTES
