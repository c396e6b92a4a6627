"""A table for blocked users. Release 1.11 ignores it."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0006"
down_revision = "0005"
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


def blob() -> Any:
    return sa.LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mysql", "mariadb")


def uuid_bytes() -> Any:
    return sa.LargeBinary(16).with_variant(mysql.BINARY(16), "mysql", "mariadb")


def upgrade() -> None:
    table = f"{context.config.attributes['prefix']}relay_block"
    schema = context.config.attributes["schema"]
    op.create_table(
        table,
        sa.Column("id", uuid_bytes(), primary_key=True),
        sa.Column("user_id", blob(), nullable=False),
        sa.Column("channel", blob(), nullable=False),
        sa.Column("ends_at", time()),
        sa.Column("changed_at", time(), nullable=False),
        sa.Column("revision", sa.BigInteger()),
        sa.Column("copy_due_at", time()),
        sa.Column("kept_until", time(), nullable=False),
        schema=schema,
        if_not_exists=True,
        **OPTIONS,
    )
    # MySQL has no CREATE INDEX IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(table, schema=schema)
    indexes = {"ends": "ends_at", "revision": "revision", "copy_due": "copy_due_at", "kept": "kept_until"}
    for suffix, column in indexes.items():
        name = f"ix_{table}_{suffix}"
        if all(index["name"] != name for index in existing):
            op.create_index(name, table, [column], schema=schema)
