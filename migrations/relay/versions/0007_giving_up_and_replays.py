"""Columns and indexes for ``on_give_up``, overtaken replays and long backoffs. Release 1.11 ignores them."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None

# A copy of a type in ``zzol_relay.base.database.dialect``: a migration must not change with the code.


def unicode_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def add_columns(table: str, schema: str | None, *columns: sa.Column[Any]) -> None:
    # MySQL has no ADD COLUMN IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_columns(table, schema=schema)
    for column in columns:
        if all(each["name"] != column.name for each in existing):
            op.add_column(table, column, schema=schema)


def add_index(table: str, schema: str | None, suffix: str, *columns: str) -> None:
    name = f"ix_{table}_{suffix}"
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(table, schema=schema)
    if all(index["name"] != name for index in existing):
        op.create_index(name, table, columns, schema=schema)


def upgrade() -> None:
    prefix = context.config.attributes["prefix"]
    schema = context.config.attributes["schema"]
    letters = f"{prefix}inbox_dead_letter"
    failures = f"{prefix}relay_failure"

    # A last column that may be NULL is added without copying the table.
    add_columns(
        f"{prefix}inbox_checkpoint",
        schema,
        sa.Column("last_applied", sa.BigInteger()),
        sa.Column("applied_as_of", sa.BigInteger()),
    )
    add_columns(letters, schema, sa.Column("out_of_order_replay", sa.SmallInteger()))
    add_columns(failures, schema, sa.Column("give_up_error", unicode_name(500)))

    add_index(letters, schema, "event", "event_id")
    add_index(failures, schema, "next", "status", "next_at")
