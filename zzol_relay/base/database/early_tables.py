"""Detects pre-release tables, which ``zzol_relay.conversion`` converts to the current schema.

The pre-release used the same revision numbers as the current migrations, so only the columns tell the schemas apart.
"""

from __future__ import annotations

from sqlalchemy import Connection, text

EARLY = "676a3a6"
"""The revision reported for pre-release tables until their conversion is complete."""
CONVERT_FIRST = (
    f"the relay's tables are from the pre-release version {EARLY}, or their conversion has not finished; stop all"
    " processes of that version, and run 'zzol-relay migrate' with the URL of its Redis"
)

_COLUMNS = text(
    "SELECT column_name FROM information_schema.columns"
    " WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table"
)
_COLUMNS_IN_SQLITE = text("SELECT name FROM pragma_table_info(:table, COALESCE(:schema, 'main'))")


def has_early_tables(connection: Connection, prefix: str, schema: str | None) -> bool:
    """Return whether the tables have the pre-release schema or are only partly converted."""
    query = _COLUMNS_IN_SQLITE if connection.dialect.name == "sqlite" else _COLUMNS
    for table in (f"{prefix}outbox_event", f"{prefix}outbox_event_{EARLY}"):
        columns = set(connection.execute(query, {"table": table, "schema": schema}).scalars())
        if "aggregate_type" in columns and "channel" not in columns:
            return True
    return False
