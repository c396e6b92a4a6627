"""Tables for failed attempts and for pauses. Release 0.1 ignores both."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0002"
down_revision = "0001"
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
        "relay_failure",
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("event_id", uuid_bytes(), nullable=False),
        sa.Column("consumer", ascii_name(64), nullable=False),
        sa.Column("stream_key", ascii_name(128), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("sequence", sa.BigInteger()),
        sa.Column("event_type", ascii_name(128), nullable=False),
        sa.Column("status", ascii_name(16), nullable=False),
        sa.Column("attempts", sa.Integer(), nullable=False),
        sa.Column("attempt_times", ascii_name(600), nullable=False),
        sa.Column("last_error", unicode_name(500), nullable=False),
        sa.Column("location", unicode_name(200), nullable=False),
        sa.Column("traceback", unicode_name(2000), nullable=False),
        sa.Column("first_at", time(), nullable=False),
        sa.Column("last_at", time(), nullable=False),
        sa.Column("next_at", time(), nullable=False),
        unique("relay_failure", "event", "event_id", "consumer"),
    )
    create_index("relay_failure", "status", "status", "consumer", "id")
    create_index("relay_failure", "last", "last_at")

    create_table(
        "relay_pause",
        sa.Column("kind", ascii_name(16), primary_key=True),
        sa.Column("name", ascii_name(64), primary_key=True),
        sa.Column("reason", unicode_name(200), nullable=False),
        sa.Column("actor", unicode_name(128), nullable=False),
        sa.Column("since", time(), nullable=False),
    )
