"""What the database has to know to repair a loss in Redis. Earlier releases ignore all of it."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0004"
down_revision = "0003"
branch_labels = None
depends_on = None

OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}

# A copy of the types in ``zzol_relay.database.dialect``: a migration must not change with the code.


def time() -> Any:
    return sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")


def ascii_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def unicode_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def blob() -> Any:
    return sa.LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mysql", "mariadb")


def create_table(name: str, *items: Any) -> None:
    attributes = context.config.attributes
    op.create_table(attributes["prefix"] + name, *items, schema=attributes["schema"], if_not_exists=True, **OPTIONS)


def add_columns(table: str, *columns: sa.Column[Any]) -> None:
    table, schema = context.config.attributes["prefix"] + table, context.config.attributes["schema"]
    # MySQL has no ADD COLUMN IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_columns(table, schema=schema)
    for column in columns:
        if all(each["name"] != column.name for each in existing):
            op.add_column(table, column, schema=schema)


def upgrade() -> None:
    # A last column that may be NULL is added without copying the table.
    add_columns("outbox_event", sa.Column("former_entry_ids", ascii_name(255)))

    add_columns(
        "relay_shard",
        sa.Column("lost_why", unicode_name(500)),
        sa.Column("witness", ascii_name(64)),
        sa.Column("kept_from", ascii_name(41)),
        sa.Column("given_up_until", ascii_name(41)),
        sa.Column("left_out", blob()),
        sa.Column("group_names", blob()),
        sa.Column("doubted_at", time()),
        sa.Column("repaired", sa.BigInteger()),
        sa.Column("repaired_at", time()),
    )

    create_table(
        "relay_check",
        sa.Column("id", sa.SmallInteger(), primary_key=True, autoincrement=False),
        sa.Column("version", sa.BigInteger(), nullable=False),
        sa.Column("checked_at", time(), nullable=False),
        sa.Column("checked_id", sa.BigInteger(), nullable=False),
        sa.Column("rechecked_at", time(), nullable=False),
        sa.Column("rechecked_id", sa.BigInteger(), nullable=False),
    )

    create_table(
        "relay_stream",
        sa.Column("name", ascii_name(64), primary_key=True),
        sa.Column("shards", sa.SmallInteger(), nullable=False),
        sa.Column("retention_ms", sa.BigInteger(), nullable=False),
        sa.Column("has_groups", sa.SmallInteger(), nullable=False),
        sa.Column("resharded", sa.SmallInteger(), nullable=False, server_default="0"),
        sa.Column("durable_epoch", ascii_name(32)),
        sa.Column("keep_ms", sa.BigInteger()),
        sa.Column("reuse_counts_from", time()),
    )
