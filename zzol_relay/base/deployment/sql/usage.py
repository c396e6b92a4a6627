"""Read what a database's tables reveal about its use of Redis. All functions propagate database errors."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Select, select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.redis.keys import prefix_of, stream_key

_NEWEST_ROWS = 1000


def has_delivered(database: Database) -> bool:
    """Return whether the tables show that an event has been published or consumed."""
    tables = database.tables
    evidence = (
        select(tables.outbox.c.id).where(tables.outbox.c.status == Status.PUBLISHED.value),
        select(tables.inbox.c.consumer),
        select(tables.checkpoint.c.consumer),
    )
    return any(_read_if_allowed(database, rows.limit(1)) for rows in evidence)


def has_checked_shards(database: Database, key_prefix: str) -> bool:
    """Return whether a worker has ever checked a shard with this key prefix for data loss."""
    keys = _read_if_allowed(database, select(database.tables.shard.c.stream_key))
    return key_prefix in map(prefix_of, keys)


def read_stream_keys(database: Database, key_prefix: str) -> set[str]:
    """Return a shard key for each stream that is declared, or that the stored procedures or recent events use."""
    tables = database.tables
    keys = {stream_key(key_prefix, name, 0) for name in _read_if_allowed(database, select(tables.layout.c.name))}
    for events in (tables.outbox, tables.scheduled):
        newest = select(events.c.stream_key).order_by(events.c.id.desc()).limit(_NEWEST_ROWS)
        keys.update(_read_if_allowed(database, newest))
    for procedure_keys in _read_if_allowed(database, select(tables.stream.c.stream_keys)):
        keys.update(procedure_keys.decode().split())
    return keys


def _read_if_allowed(database: Database, column: Select[Any]) -> list[Any]:
    """Return a column's values. A missing privilege must not keep the process waiting, so it counts as no rows."""
    try:
        return [value for (value,) in database.read("usage", column)]
    except DBAPIError as error:
        if not is_denied(error):
            raise
        return []
