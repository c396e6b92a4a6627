"""The statements that begin and end a replay which has its own transaction, at the lowest cost in CPU time.

They bypass SQLAlchemy, unless the application listens to its statements. Between them, a replay that is next in its
channel takes the same path as a live event (see ``lone_event`` and ``reservation``).
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import Connection, Dialect, Select
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.base.database.sqlalchemy_private import is_observed, raise_as_sqlalchemy
from zzol_relay.base.database.tables import Tables
from zzol_relay.consumers.sql.driver import literal, write_on_driver
from zzol_relay.consumers.sql.lone_event import qualified_name


def read_row(connection: Connection, query: Select[Any], values: Mapping[str, Any]) -> Sequence[Any] | None:
    """Run a query for at most one row, whose values and columns need no conversion."""
    if is_observed(connection) or connection.get_execution_options().get("schema_translate_map"):
        return connection.execute(query, values).one_or_none()
    compiled = _compile(query, connection.dialect)
    named = compiled.construct_params(values)
    cursor = None
    try:
        cursor = connection.connection.cursor()
        cursor.execute(compiled.string, tuple(map(named.get, compiled.positiontup)) if compiled.positional else named)
        rows = cursor.fetchall()
        cursor.close()
    except BaseException as error:
        raise_as_sqlalchemy(connection, error, compiled.string, cursor)
    return rows[0] if rows else None


def finish(
    connection: Connection, tables: Tables, letter_id: int, replays: int, attempts: Sequence[str], outcome: Outcome
) -> bool:
    """Close a dead letter, and give its job items their outcome. Return False if one statement can't do both."""
    if connection.dialect.name == "sqlite":
        return False
    items = tables.job_item
    # With sql_safe_updates, MariaDB rejects a multi-table UPDATE even if it finds all its rows by key.
    prefix = "SET STATEMENT sql_safe_updates = 0 FOR " if getattr(connection.dialect, "is_mariadb", False) else ""
    statement = (
        f"{prefix}UPDATE {qualified_name(connection, tables.inbox_dead_letter)} AS letter"  # noqa: S608
        f" LEFT JOIN {qualified_name(connection, items)} AS item FORCE INDEX (`ix_{items.name}_waiting`)"
        f" ON item.waits_for IN ({', '.join(map(literal, attempts))})"
        " SET letter.status = 'DONE', letter.updated_at = UTC_TIMESTAMP(6),"
        f" item.outcome = '{outcome.value}', item.waits_for = NULL"
        f" WHERE letter.id = {letter_id} AND letter.status = 'PENDING' AND letter.replays = {replays}"
    )
    try:
        if is_observed(connection):
            connection.exec_driver_sql(statement)
        else:
            write_on_driver(connection, statement)
    except DBAPIError as error:
        if not is_denied(error):
            raise
        return False
    return True


@functools.lru_cache(maxsize=32)
def _compile(query: Select[Any], dialect: Dialect) -> Any:
    return query.compile(dialect=dialect)
