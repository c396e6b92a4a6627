"""All tables.

MySQL commits each statement on its own, so every statement may run again after an interrupted migration.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None

OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}
STATUSES = ("PENDING", "IN_PROGRESS", "PUBLISHED", "DEAD_LETTER", "DISCARDED")

# A copy of the types in ``zzol_relay.database.dialect``: a migration must not change with the code.


def big_id() -> Any:
    return sa.BigInteger().with_variant(sa.Integer(), "sqlite")


def time() -> Any:
    return sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")


def ascii_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def fixed_ascii(length: int) -> Any:
    text = mysql.CHAR(length, charset="ascii", collation="ascii_bin")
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
        "outbox_event",
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("event_id", uuid_bytes(), nullable=False),
        sa.Column("stream_key", ascii_name(128), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("sequence", sa.BigInteger()),
        sa.Column("prev_sequence", sa.BigInteger()),
        sa.Column("event_type", ascii_name(128), nullable=False),
        sa.Column("schema_version", sa.Integer(), nullable=False),
        sa.Column("payload", blob(), nullable=False),
        sa.Column("correlation_id", unicode_name(128)),
        sa.Column("causation_id", unicode_name(128)),
        sa.Column("traceparent", ascii_name(64)),
        sa.Column("occurred_at", time(), nullable=False),
        sa.Column("status", sa.Enum(*STATUSES, name="outbox_status", create_constraint=False), nullable=False),
        sa.Column("retry_count", sa.SmallInteger(), nullable=False),
        sa.Column("last_error", unicode_name(500)),
        sa.Column("due_at", time(), nullable=False),
        sa.Column("claim_token", uuid_bytes(), nullable=False),
        sa.Column("replays", sa.SmallInteger(), nullable=False),
        sa.Column("created_at", time(), nullable=False),
        sa.Column("stream_entry_id", fixed_ascii(34), nullable=False, server_default=sa.text("''")),
        sa.Column(
            "published_by",
            sa.Enum("", "after_commit", "poller", name="outbox_path", create_constraint=False),
            nullable=False,
            server_default=sa.text("''"),
        ),
        unique("outbox_event", "event_id", "event_id"),
        unique("outbox_event", "sequence", "channel", "sequence"),
    )
    create_index("outbox_event", "due", "status", "due_at", "id")

    create_table(
        "outbox_channel",
        sa.Column("channel", unicode_name(193), primary_key=True),
        sa.Column("last_sequence", sa.BigInteger(), nullable=False),
    )

    create_table(
        "relay_instance",
        sa.Column("instance_id", uuid_bytes(), primary_key=True),
        sa.Column("name", unicode_name(64), nullable=False),
        sa.Column("version", ascii_name(32), nullable=False),
        sa.Column("role", ascii_name(16), nullable=False),
        sa.Column("circuit", ascii_name(8), nullable=False),
        sa.Column("counters", blob(), nullable=False),
        sa.Column("started_at", time(), nullable=False),
        sa.Column("beat_at", time(), nullable=False),
    )

    create_table(
        "relay_duty",
        sa.Column("name", ascii_name(32), primary_key=True),
        sa.Column("holder", uuid_bytes()),
        sa.Column("lease_until", time()),
        sa.Column("last_run_at", time()),
    )

    create_table(
        "relay_audit",
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("at", time(), nullable=False),
        sa.Column("actor", unicode_name(128), nullable=False),
        sa.Column("action", ascii_name(32), nullable=False),
        sa.Column("affected", sa.Integer(), nullable=False),
        sa.Column("detail", blob(), nullable=False),
    )
    create_index("relay_audit", "at", "at")

    create_table(
        "relay_secret",
        sa.Column("name", ascii_name(32), primary_key=True),
        sa.Column("value", uuid_bytes(), nullable=False),
    )

    create_table(
        "relay_shard",
        sa.Column("stream_key", ascii_name(128), primary_key=True),
        sa.Column("epoch", ascii_name(32), nullable=False),
        sa.Column("lost_since", time()),
        sa.Column("lost_at", time()),
    )

    create_table(
        "inbox_event",
        sa.Column("consumer", ascii_name(64), nullable=False),
        sa.Column("event_id", uuid_bytes(), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("sequence", sa.BigInteger()),
        sa.Column("outcome", ascii_name(16), nullable=False),
        sa.Column("reason", unicode_name(500)),
        sa.Column("processed_at", time(), nullable=False),
        sa.PrimaryKeyConstraint("consumer", "event_id"),
    )
    create_index("inbox_event", "processed", "processed_at")

    create_table(
        "inbox_checkpoint",
        sa.Column("consumer", ascii_name(64), nullable=False),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("last_sequence", sa.BigInteger(), nullable=False),
        sa.Column("updated_at", time(), nullable=False),
        sa.PrimaryKeyConstraint("consumer", "channel"),
    )
    create_index("inbox_checkpoint", "updated", "updated_at")

    create_table(
        "inbox_dead_letter",
        sa.Column("id", big_id(), primary_key=True, autoincrement=True),
        sa.Column("consumer", ascii_name(64), nullable=False),
        sa.Column("stream_key", ascii_name(128), nullable=False),
        sa.Column("entry_id", ascii_name(41), nullable=False),
        sa.Column("event_id", uuid_bytes()),
        sa.Column("event_type", ascii_name(128)),
        sa.Column("channel", unicode_name(193), nullable=False),
        sa.Column("sequence", sa.BigInteger()),
        sa.Column("fields", blob(), nullable=False),
        sa.Column("status", ascii_name(16), nullable=False),
        sa.Column("deliveries", sa.Integer(), nullable=False),
        sa.Column("replays", sa.SmallInteger(), nullable=False),
        sa.Column("last_error", unicode_name(500)),
        sa.Column("created_at", time(), nullable=False),
        sa.Column("updated_at", time(), nullable=False),
        unique("inbox_dead_letter", "entry", "consumer", "stream_key", "entry_id"),
    )
    create_index("inbox_dead_letter", "status", "status", "consumer", "id")
    create_index("inbox_dead_letter", "channel", "consumer", "channel", "status")
