"""Recognises the tables of the pre-release, which ``zzol_relay.compat.conversion`` converts.

Their revisions have the same numbers as the current ones, so only their columns tell them apart.
"""

from __future__ import annotations

from sqlalchemy import Connection, text

EARLY = "676a3a6"
"""Their revision, also during the conversion."""
CONVERT_FIRST = (
    f"the relay's tables are those of {EARLY}, or their conversion has not ended; stop all processes of that version,"
    " and run 'zzol-relay migrate' with the URL of its Redis"
)

_COLUMNS = text(
    "SELECT column_name FROM information_schema.columns"
    " WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table"
)
_COLUMNS_IN_SQLITE = text("SELECT name FROM pragma_table_info(:table, COALESCE(:schema, 'main'))")


def has_early_tables(connection: Connection, prefix: str, schema: str | None) -> bool:
    """Whether the tables are those of the pre-release, or are half converted."""
    query = _COLUMNS_IN_SQLITE if connection.dialect.name == "sqlite" else _COLUMNS
    for table in (f"{prefix}outbox_event", f"{prefix}outbox_event_{EARLY}"):
        columns = set(connection.execute(query, {"table": table, "schema": schema}).scalars())
        if "aggregate_type" in columns and "channel" not in columns:
            return True
    return False
