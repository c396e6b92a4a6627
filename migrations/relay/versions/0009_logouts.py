"""A table for the dashboard's logouts. Release 1.11 ignores it."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None

OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}

# A copy of the types in ``zzol_relay.base.database.dialect``: a migration must not change with the code.


def time() -> Any:
    return sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")


def ascii_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def upgrade() -> None:
    table = f"{context.config.attributes['prefix']}relay_logout"
    schema = context.config.attributes["schema"]
    op.create_table(
        table,
        sa.Column("session_id", ascii_name(32), primary_key=True),
        sa.Column("at", time(), nullable=False),
        schema=schema,
        if_not_exists=True,
        **OPTIONS,
    )
    # MySQL has no CREATE INDEX IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(table, schema=schema)
    if all(index["name"] != f"ix_{table}_at" for index in existing):
        op.create_index(f"ix_{table}_at", table, ["at"], schema=schema)
