"""The shards that the stored procedures record events for. No process has to declare their streams."""

from __future__ import annotations

from sqlalchemy import select

from zzol_relay.base.database.connections.connection import Database


def read_procedure_keys(database: Database) -> list[str]:
    """The Redis keys of these shards. Empty if the procedures are not installed."""
    rows = database.read("layouts", select(database.tables.stream.c.stream_keys))
    return [key for row in rows for key in row.stream_keys.decode().split()]
