"""Tables for the streams of the stored procedures, and for scheduled events. Release 0.1 ignores both."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0003"
down_revision = "0002"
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


def create_table(name: str, *items: Any) -> None:
    attributes = context.config.attributes
    op.create_table(attributes["prefix"] + name, *items, schema=attributes["schema"], if_not_exists=True, **OPTIONS)


def unique(table: str, name: str, *columns: str) -> sa.UniqueConstraint:
    return sa.UniqueConstraint(*columns, name=f"uq_{context.config.attributes['prefix']}{table}_{name}")


def create_index(table: str, name: str, *columns: str) -> None:
    table, schema = context.config.attributes["prefix"] + table, context.config.attributes["schema"]
    name = f"ix_{table}_{name}"
    # MySQL has no CREATE INDEX IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(table, schema=schema)
    if all(index["name"] != name for index in existing):
        op.create_index(name, table, list(columns), schema=schema)


def upgrade() -> None:
    create_table(
        "outbox_stream",
        sa.Column("name", ascii_name(64), primary_key=True),
        sa.Column("shards", sa.SmallInteger(), nullable=False),
        sa.Column("stream_keys", blob(), nullable=False),
        sa.Column("max_payload_bytes", sa.Integer(), nullable=False),
    )

    create_table(
        "outbox_scheduled",
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("event_id", uuid_bytes(), nullable=False),
        sa.Column("stream_key", ascii_name(128), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("event_type", ascii_name(128), nullable=False),
        sa.Column("schema_version", sa.Integer(), nullable=False),
        sa.Column("payload", blob(), nullable=False),
        sa.Column("correlation_id", unicode_name(128)),
        sa.Column("causation_id", unicode_name(128)),
        sa.Column("traceparent", ascii_name(64)),
        sa.Column("occurred_at", time(), nullable=False),
        sa.Column("created_at", time(), nullable=False),
        sa.Column("due_at", time()),
        sa.Column("ended_at", time()),
        sa.Column("last_error", unicode_name(500)),
        unique("outbox_scheduled", "event_id", "event_id"),
    )
    create_index("outbox_scheduled", "due", "due_at", "id")
    create_index("outbox_scheduled", "ended", "ended_at")
