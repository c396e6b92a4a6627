"""Tell whether a consumer has applied a later event of a channel, so that an older one could overwrite newer data."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import ColumnElement, Connection, FromClause, Table, case, exists, false, func, or_, select

from zzol_relay.base.database.tables import Tables


def last_applied(checkpoint: Table) -> ColumnElement[int]:
    """Build the expression for the highest sequence number that was applied in a checkpoint's channel, or 0.

    Applying a channel's next event may move only ``last_sequence``, and release 1.11 never moved anything else. If the
    checkpoint has moved since ``last_applied`` was stored, everything up to the checkpoint counts as applied.
    """
    c = checkpoint.c
    stored = func.coalesce(c.last_applied, 0)
    return case((c.applied_as_of == c.last_sequence, stored), (stored > c.last_sequence, stored), else_=c.last_sequence)


def applied_in_channel(tables: Tables) -> ColumnElement[int]:
    """Build ``last_applied`` for a dead letter's consumer and channel. It is NULL if they have no checkpoint."""
    letters = tables.inbox_dead_letter
    c = tables.checkpoint.c
    of_channel = (c.consumer == letters.c.consumer, c.channel == letters.c.channel)
    return select(last_applied(tables.checkpoint)).where(*of_channel).correlate(letters).scalar_subquery()


def is_overtaken(tables: Tables) -> ColumnElement[bool]:
    """Build a condition for the dead letters whose consumer has applied a later event of the same channel."""
    # The comparison is NULL without a sequence number or a checkpoint.
    return (tables.inbox_dead_letter.c.sequence < applied_in_channel(tables)).is_(True)


def is_overtaken_anywhere(
    connection: Connection, tables: Tables, events: FromClause, except_for: Collection[str] = ()
) -> ColumnElement[bool]:
    """Build a condition for the outbox rows in ``events`` after which any consumer has applied a later event."""
    c = tables.checkpoint.c
    consumers = set(connection.scalars(select(c.consumer).distinct())).difference(except_for)
    is_later = (c.channel == events.c.channel, last_applied(tables.checkpoint) > events.c.sequence)
    # The key starts with the consumer. With IN, the database would read all of those consumers' checkpoints.
    lookups = (exists().where(c.consumer == name, *is_later).correlate(events) for name in sorted(consumers))
    return or_(false(), *lookups)
