"""The fast path for a transaction with a single event.

One statement replaces the three that check for lost commits, lock the checkpoint and read the inbox. It locks and
stamps the checkpoint only if the event is next in its channel, isn't in the inbox, wasn't overtaken, and no data was
lost. It returns no rows, so in every other case the caller falls back to the three statements.

- The statement advances the checkpoint only for a ``reservation``, because a handler may commit and then fail.
- It reads the inbox through a join with the checkpoint. That makes it a locking read, which happens after the
  checkpoint is locked and sees the latest commit. A subquery would read a snapshot, and could miss a dead letter
  committed just before the lock was acquired.
- It requires READ COMMITTED. At a higher isolation level, the subqueries in an INSERT would lock outbox rows.
- It avoids parameters. asyncmy can prepare statements that have some, which would fill the application's cache.
"""

# ruff: noqa: S608 - the statement holds only names of tables, numbers, and literals that need no escaping

from __future__ import annotations

import uuid
from typing import NamedTuple

from sqlalchemy import Connection

from zzol_relay.base.database.connections.application.interrupted import OutOfStepError
from zzol_relay.consumers.sql.driver import literal, write

_MAX_CLOCK_ERROR_SECONDS = 0.1
_INSERTED = 1
_UPDATED = 2
"""The row counts that MySQL reports for an upsert."""
_IS_NEXT_REPLAY = (
    "done.outcome = 'dead'"
    " AND (NOT held.applied_as_of <=> held.last_sequence OR held.last_applied = held.last_sequence)"
)
"""The previous event must also have been applied (see ``last_applied``), or an older dead letter might be overtaken."""


class LoneEvent(NamedTuple):
    """An event, with its consumer as a SQL literal. ``stamp`` is our estimate of the database time."""

    checkpoint: str
    inbox: str
    """The tables' qualified names."""
    consumer: str
    lane: str
    sequence: int
    event_id: uuid.UUID
    stamp: str


def lock_if_next(connection: Connection, event: LoneEvent, condition: str, *, is_dead: bool, advances: bool) -> bool:
    """Lock and stamp the lane's checkpoint if the event is new and next in sequence. Return whether that succeeded.

    The result is also False if the estimated time is inaccurate, or if ``condition`` doesn't hold. With ``is_dead``,
    the event must be in the inbox as a dead letter instead of being new.
    """
    checkpoint, inbox, consumer, name, sequence, event_id, stamp = event
    lane = literal(name)
    if not name.isascii():
        condition += f" AND {_survives_character_set(name)}"
    is_new_lane = sequence == 1 and not is_dead
    of_lane = f"held.consumer = {consumer} AND held.channel = {lane}"
    if is_new_lane:
        # There is no checkpoint to join yet. If another process creates one concurrently, the row count reveals it.
        is_next = (
            f"WHERE {of_lane} HAVING COUNT(*) = 0"
            f" AND NOT EXISTS (SELECT 1 FROM {inbox} WHERE consumer = {consumer} AND event_id = x'{event_id.hex}')"
        )
        # That checkpoint must change to be counted, but not get the stamp, which marks it as ours.
        update = f"updated_at = '{stamp}' + INTERVAL 1 MICROSECOND"
    else:
        in_inbox = _IS_NEXT_REPLAY if is_dead else "done.event_id IS NULL"
        is_next = (
            f"LEFT JOIN {inbox} AS done ON done.consumer = held.consumer AND done.event_id = x'{event_id.hex}'"
            f" WHERE {of_lane} AND held.last_sequence = {sequence - 1} AND {in_inbox}"
            f" AND COALESCE(held.last_applied, 0) < {sequence} AND held.updated_at <> '{stamp}'"
        )
        # One column is enough, because a checkpoint that has moved on its own counts as applied (see ``last_applied``).
        update = f"updated_at = '{stamp}'" + (f", last_sequence = {sequence}" if advances else "")
    max_error = round(_MAX_CLOCK_ERROR_SECONDS * 1e6)
    statement = (
        f"INSERT INTO {checkpoint} (consumer, channel, last_sequence, updated_at)"
        f" SELECT {consumer}, {lane}, {int(advances)}, '{stamp}' FROM {checkpoint} AS held {is_next}"
        f" AND TIMESTAMPDIFF(MICROSECOND, '{stamp}', UTC_TIMESTAMP(6)) BETWEEN 0 AND {max_error} AND {condition}"
        f" FOR UPDATE NOWAIT ON DUPLICATE KEY UPDATE {update}"
    )
    expected = _INSERTED if is_new_lane else _UPDATED
    if not advances:
        return connection.exec_driver_sql(statement, execution_options={"no_parameters": True}).rowcount == expected
    row_count = write(connection, statement)
    if row_count not in (0, expected, _UPDATED):
        # The checkpoint may have advanced, in which case the slow path would take the event for a stale one.
        connection.invalidate()
        raise OutOfStepError
    return row_count == expected


def _survives_character_set(name: str) -> str:
    """Return the condition that the name's literal means the same row as the parameter in our other statements.

    Only ASCII characters need escaping, so the others can be quoted as they are. The period protects the closing quote
    in encodings such as Shift JIS, where a character may end with the byte of a backslash.
    """
    sample = "".join(character for character in name if not character.isascii()) + "."
    return f"HEX(CONVERT('{sample}' USING utf8mb4)) = '{sample.encode().hex().upper()}'"
