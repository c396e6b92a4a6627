"""The fast path for a transaction with a single event.

One statement replaces the three that check for lost commits, lock the checkpoint and read the inbox. It locks and
stamps the checkpoint only if the event is next in its channel, isn't in the inbox, wasn't overtaken, and no data was
lost. It returns no rows, so in every other case the caller falls back to the three statements.

- The statement doesn't advance the checkpoint, because a handler may commit and then fail.
- It reads the inbox through a join with the checkpoint. That makes it a locking read, which happens after the
  checkpoint is locked and sees the latest commit. A subquery would read a snapshot, and could miss a dead letter
  committed just before the lock was acquired.
- It requires READ COMMITTED. At a higher isolation level, the subqueries in an INSERT would lock outbox rows.
"""

from __future__ import annotations

import uuid
from datetime import datetime

from sqlalchemy import Connection, Table

from zzol_relay.base.database.connections.binary_values import bytes_safe
from zzol_relay.base.database.connections.one_trip import Sql
from zzol_relay.base.database.tables import Tables

_MAX_CLOCK_ERROR_SECONDS = 0.1
_INSERTED = 1
_UPDATED = 2
"""The row counts that MySQL reports for an upsert."""


def lock_if_next(
    connection: Connection,
    tables: Tables,
    *,
    consumer: str,
    lane: str,
    sequence: int,
    event_id: uuid.UUID,
    stamp: datetime,
    condition: Sql,
    is_dead: bool = False,
) -> bool:
    """Lock and stamp the lane's checkpoint if the event is new and next in sequence. Return whether that succeeded.

    ``stamp`` is our estimate of the database time. The result is also False if the estimate is inaccurate, or if
    ``condition`` doesn't hold. With ``is_dead``, the event must be in the inbox as a dead letter instead of being new.
    """
    checkpoint = qualified_name(connection, tables.checkpoint)
    inbox = qualified_name(connection, tables.inbox)
    at = stamp.isoformat(" ")
    is_new_lane = sequence == 1 and not is_dead
    if is_new_lane:
        # There is no checkpoint to join yet. If another process creates one concurrently, the row count reveals it.
        is_next = Sql(
            "WHERE held.consumer = %s AND held.channel = %s HAVING COUNT(*) = 0"  # noqa: S608
            f" AND NOT EXISTS (SELECT 1 FROM {inbox} WHERE consumer = %s AND event_id = %s)",
            (consumer, lane, consumer, event_id.bytes),
        )
    else:
        in_inbox = "done.outcome = 'dead'" if is_dead else "done.event_id IS NULL"
        is_next = Sql(
            f"LEFT JOIN {inbox} AS done ON done.consumer = held.consumer AND done.event_id = %s"
            f" WHERE held.consumer = %s AND held.channel = %s AND held.last_sequence = %s AND {in_inbox}"
            " AND COALESCE(held.last_applied, 0) < %s",
            (event_id.bytes, consumer, lane, sequence - 1, sequence),
        )
    statement = (
        f"INSERT INTO {checkpoint} (consumer, channel, last_sequence, updated_at)"  # noqa: S608
        f" SELECT %s, %s, 0, %s FROM {checkpoint} AS held {is_next.text}"
        f" AND TIMESTAMPDIFF(MICROSECOND, %s, UTC_TIMESTAMP(6)) BETWEEN 0 AND %s AND {condition.text}"
        " FOR UPDATE NOWAIT ON DUPLICATE KEY UPDATE updated_at = %s"
    )
    values = (consumer, lane, at, *is_next.values, at, round(_MAX_CLOCK_ERROR_SECONDS * 1e6), *condition.values, at)
    reply = bytes_safe(connection).exec_driver_sql(statement, values)
    return reply.rowcount == (_INSERTED if is_new_lane else _UPDATED)


def qualified_name(connection: Connection, table: Table) -> str:
    """Return a table's name for use in raw SQL, applying any schema translation set on the application's engine."""
    preparer = connection.dialect.identifier_preparer
    name = preparer.format_table(table, use_schema=False)
    schema = connection.schema_for_object(table)
    return f"{preparer.quote_schema(schema)}.{name}" if schema else name
