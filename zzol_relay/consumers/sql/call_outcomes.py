"""Write the outcomes of many calls to MySQL in three statements.

These are raw SQL, because SQLAlchemy would compile a statement with many rows anew each time, which takes far longer
than running it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.consumers.sql.driver import literal, write_on_driver

_ER_DUP_ENTRY = 1062


def lock_checkpoints(connection: Connection, table: str, consumer: str, lanes: Iterable[str]) -> None:
    """Lock the lanes' checkpoints, or fail at once. An upsert would wait, and hold up the other lanes' records."""
    write_on_driver(
        connection,
        f"SELECT COUNT(*) FROM {table} FORCE INDEX (PRIMARY) WHERE consumer = {literal(consumer)}"  # noqa: S608
        f" AND channel IN ({','.join(map(literal, lanes))}) FOR UPDATE NOWAIT",
    )


def raise_checkpoints(connection: Connection, table: str, consumer: str, lanes: Iterable[tuple[str, int, int]]) -> None:
    """Lock each lane, and raise its ``last`` and ``applied`` sequence numbers to the given ones. Never lower them."""
    dialect: Any = connection.dialect
    # MySQL 8.0.20 deprecates VALUES(), and MariaDB has nothing else.
    has_alias = not dialect.is_mariadb and dialect.server_version_info >= (8, 0, 20)
    alias, new = (" AS new", "new.{}") if has_alias else ("", "VALUES({})")
    name = literal(consumer)
    rows = ",".join(
        [f"({name},{literal(lane)},{last:d},{last:d},{applied:d},UTC_TIMESTAMP(6))" for lane, last, applied in lanes]
    )
    # The next two lines are the rule of ``last_applied``.
    stored = f"COALESCE({table}.last_applied, 0)"
    applied = f"IF({table}.applied_as_of = {table}.last_sequence, {stored}, GREATEST({stored}, {table}.last_sequence))"
    last = f"GREATEST({new.format('last_sequence')}, {table}.last_sequence)"
    # The order matters, because MySQL's assignments see the results of the earlier ones.
    write_on_driver(
        connection,
        f"INSERT INTO {table} (consumer, channel, last_sequence, applied_as_of, last_applied, updated_at)"  # noqa: S608
        f" VALUES {rows}{alias} ON DUPLICATE KEY UPDATE"
        f" last_applied = GREATEST({new.format('last_applied')}, {applied}),"
        f" applied_as_of = {last}, last_sequence = {last}, updated_at = UTC_TIMESTAMP(6)",
    )


def insert_if_new(connection: Connection, table: str, consumer: str, rows: Iterable[Mapping[str, Any]]) -> bool:
    """Insert inbox rows that have no ``reason``. If any of the events has a row, insert none and return False."""
    name = literal(consumer)
    values = ",".join(
        [
            f"({name},x'{row['event_id'].hex()}',{literal(row['channel'])},"
            f"{'NULL' if row['sequence'] is None else int(row['sequence'])},'{row['outcome']}',UTC_TIMESTAMP(6))"
            for row in rows
        ]
    )
    try:
        write_on_driver(
            connection,
            f"INSERT INTO {table} (consumer, event_id, channel, sequence, outcome, processed_at) VALUES {values}",  # noqa: S608
        )
    except DBAPIError as error:
        if error_code(error) != _ER_DUP_ENTRY:
            raise
        return False
    return True
