"""A column that tells whether any call for a failed event has succeeded. Release 2.1 ignores it."""

from __future__ import annotations

import time

import sqlalchemy as sa
from alembic import context, op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

COLUMN = "attempts_without_success"
ATTEMPTS = 30
LOCK_WAIT_TIMEOUT = 1205


def upgrade() -> None:
    table = f"{context.config.attributes['prefix']}relay_failure"
    schema = context.config.attributes["schema"]
    if context.is_offline_mode():
        add_column(table, schema)
        return
    connection = op.get_bind()
    # MySQL has no ADD COLUMN IF NOT EXISTS.
    if any(column["name"] == COLUMN for column in sa.inspect(connection).get_columns(table, schema=schema)):
        return
    if connection.dialect.name == "sqlite":
        add_column(table, schema)
    else:
        add_column_between_transactions(connection, table, schema)


def add_column(table: str, schema: str | None) -> None:
    # A last column that may be NULL is added without copying the table.
    op.add_column(table, sa.Column(COLUMN, sa.Integer), schema=schema)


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
