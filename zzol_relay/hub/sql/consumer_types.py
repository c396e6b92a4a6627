"""Determine which event types a consumer may handle. It can run in other processes, so this reads announcements."""

from __future__ import annotations

from sqlalchemy import Connection, or_, select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.announcements import COUNTS_SECONDS, OWN_SCHEMA, Declaration, read_announcements

_UNANNOUNCED_RELEASES = ("2.0.", "2.1.")


def read_declarations(connection: Connection, tables: Tables, stream: str, consumer: str) -> list[Declaration]:
    """Return the consumer's declarations that count, or one with all types if it may also handle others."""
    all_types = [Declaration(consumer, stream)]
    c = tables.instance.c
    is_unannounced = or_(*map(c.version.startswith, _UNANNOUNCED_RELEASES))
    unannounced = select(c.version).where(is_unannounced, c.beat_at > from_now(-COUNTS_SECONDS)).limit(1)
    try:
        if connection.scalar(unannounced, execution_options=OWN_SCHEMA):
            return all_types
        announced = read_announcements(connection, tables, stream, COUNTS_SECONDS)
    except DBAPIError as error:
        if not is_denied(error):
            raise
        return all_types
    found = [each.declaration for each in announced if each.declaration.name == consumer]
    return found if found and not any(each.leaves_unknown for each in found) else all_types
