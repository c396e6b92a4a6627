"""What the database has to know when it has gone back, or Redis moves. Earlier releases ignore all of it."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None

OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}

# A copy of the types in ``zzol_relay.database.dialect``: a migration must not change with the code.


def big_id() -> Any:
    return sa.BigInteger().with_variant(sa.Integer(), "sqlite")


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


def uuid_bytes() -> Any:
    return sa.LargeBinary(16).with_variant(mysql.BINARY(16), "mysql", "mariadb")


def upgrade() -> None:
    prefix = context.config.attributes["prefix"]
    schema = context.config.attributes["schema"]

    duty = f"{prefix}relay_duty"
    # MySQL has no ADD COLUMN IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_columns(duty, schema=schema)
    if all(each["name"] != "progress" for each in existing):
        op.add_column(duty, sa.Column("progress", blob()), schema=schema)

    undone = f"{prefix}outbox_undone"
    op.create_table(
        undone,
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("event_id", uuid_bytes(), nullable=False),
        sa.Column("stream_key", ascii_name(128), nullable=False),
        sa.Column("entry_id", ascii_name(41), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("sequence", sa.BigInteger()),
        sa.Column("event_type", ascii_name(128), nullable=False),
        sa.Column("schema_version", sa.Integer(), nullable=False),
        sa.Column("payload", blob(), nullable=False),
        sa.Column("correlation_id", unicode_name(128)),
        sa.Column("causation_id", unicode_name(128)),
        sa.Column("occurred_at", time(), nullable=False),
        sa.Column("status", ascii_name(16), nullable=False),
        sa.Column("found_at", time(), nullable=False),
        sa.Column("updated_at", time(), nullable=False),
        sa.UniqueConstraint("event_id", "stream_key", "entry_id", name=f"uq_{undone}_entry"),
        schema=schema,
        if_not_exists=True,
        **OPTIONS,
    )
    index = f"ix_{undone}_status"
    indexes = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(undone, schema=schema)
    if all(each["name"] != index for each in indexes):
        op.create_index(index, undone, ["status", "found_at", "id"], schema=schema)
