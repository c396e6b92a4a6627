"""Tables for the outcomes of replays, retries and discards, and a mark on running retries. 1.11 ignores them."""

from __future__ import annotations

import time
from typing import Any

import sqlalchemy as sa
from alembic import context, op
from sqlalchemy.dialects import mysql

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None

ATTEMPTS = 30
LOCK_WAIT_TIMEOUT = 1205
OPTIONS: dict[str, Any] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mariadb_engine": "InnoDB",
    "mariadb_charset": "utf8mb4",
}

# A copy of the types in ``zzol_relay.base.database.dialect``: a migration must not change with the code.


def timestamp() -> Any:
    return sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")


def ascii_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def unicode_name(length: int) -> Any:
    text = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return sa.String(length).with_variant(text, "mysql", "mariadb")


def upgrade() -> None:
    prefix = context.config.attributes["prefix"]
    schema = context.config.attributes["schema"]
    create_jobs(f"{prefix}relay_job", schema)
    create_items(f"{prefix}relay_job_item", schema)
    add_mark(f"{prefix}relay_failure", schema)


def create_jobs(table: str, schema: str | None) -> None:
    op.create_table(
        table,
        sa.Column("id", ascii_name(32), primary_key=True),
        sa.Column("action", ascii_name(32), nullable=False),
        sa.Column("actor", unicode_name(128), nullable=False),
        sa.Column("expected", sa.Integer),
        sa.Column("moved", sa.Integer, nullable=False),
        sa.Column("state", ascii_name(16), nullable=False),
        sa.Column("error", unicode_name(128), nullable=False),
        sa.Column("stop_requested_by", unicode_name(128), nullable=False),
        sa.Column("started_at", timestamp(), nullable=False),
        sa.Column("active_at", timestamp(), nullable=False),
        schema=schema,
        if_not_exists=True,
        **OPTIONS,
    )
    create_index(table, schema, "active", "active_at")


def create_items(table: str, schema: str | None) -> None:
    op.create_table(
        table,
        sa.Column("job_id", ascii_name(32), primary_key=True),
        sa.Column("position", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("letters", sa.Integer, nullable=False),
        sa.Column("letter_id", sa.BigInteger),
        sa.Column("event_id", sa.LargeBinary(16).with_variant(mysql.BINARY(16), "mysql", "mariadb")),
        sa.Column("channel", unicode_name(193)),
        sa.Column("consumer", ascii_name(64), nullable=False),
        sa.Column("event_type", ascii_name(128), nullable=False),
        sa.Column("cause", unicode_name(400), nullable=False),
        sa.Column("outcome", ascii_name(16), nullable=False),
        sa.Column("reason", ascii_name(16), nullable=False),
        sa.Column("other_actor", unicode_name(128), nullable=False),
        sa.Column("waits_for", ascii_name(128)),
        sa.Column("created_at", timestamp(), nullable=False),
        schema=schema,
        if_not_exists=True,
        **OPTIONS,
    )
    create_index(table, schema, "outcome", "job_id", "outcome", "position", "letters")
    create_index(table, schema, "event", "event_id")
    create_index(table, schema, "waiting", "waits_for")


def create_index(table: str, schema: str | None, name: str, *columns: str) -> None:
    # MySQL has no CREATE INDEX IF NOT EXISTS.
    existing = [] if context.is_offline_mode() else sa.inspect(op.get_bind()).get_indexes(table, schema=schema)
    if all(index["name"] != f"ix_{table}_{name}" for index in existing):
        op.create_index(f"ix_{table}_{name}", table, list(columns), schema=schema)


def add_mark(table: str, schema: str | None) -> None:
    if context.is_offline_mode():
        add_column(table, schema)
        return
    connection = op.get_bind()
    # MySQL has no ADD COLUMN IF NOT EXISTS.
    if any(column["name"] == "running_until" for column in sa.inspect(connection).get_columns(table, schema=schema)):
        return
    if connection.dialect.name == "sqlite":
        add_column(table, schema)
    else:
        add_column_between_transactions(connection, table, schema)


def add_column(table: str, schema: str | None) -> None:
    # A last column that may be NULL is added without copying the table.
    op.add_column(table, sa.Column("running_until", timestamp()), schema=schema)


def add_column_between_transactions(connection: sa.Connection, table: str, schema: str | None) -> None:
    """Wait for the table one second at a time, because a waiting ALTER blocks every new transaction that uses it."""
    previous = connection.exec_driver_sql("SELECT @@SESSION.lock_wait_timeout").scalar_one()
    connection.exec_driver_sql("SET SESSION lock_wait_timeout = 1")
    try:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                add_column(table, schema)
            except sa.exc.DBAPIError as error:
                if attempt == ATTEMPTS or error.orig is None or error.orig.args[:1] != (LOCK_WAIT_TIMEOUT,):
                    raise
                time.sleep(1)
            else:
                return
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql(f"SET SESSION lock_wait_timeout = {int(previous)}")
