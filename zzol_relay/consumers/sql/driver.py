"""Send the statements of each event directly to the driver, which uses far less CPU than going through SQLAlchemy."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import Connection, Dialect, Select, Table
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_missing_savepoint
from zzol_relay.base.database.sqlalchemy_private import is_observed, raise_as_sqlalchemy


def literal(text: str) -> str:
    """Write text as a MySQL literal that needs no escaping, whatever the SQL mode and the character set."""
    return f"_utf8mb4 x'{text.encode().hex()}'"


def qualified_name(connection: Connection, table: Table) -> str:
    """Return a table's name for use in raw SQL, applying any schema translation set on the application's engine."""
    preparer = connection.dialect.identifier_preparer
    name = preparer.format_table(table, use_schema=False)
    schema = connection.schema_for_object(table)
    return f"{preparer.quote_schema(schema)}.{name}" if schema else name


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


def write(connection: Connection, statement: str) -> int:
    """Like ``write_on_driver``, but go through SQLAlchemy if the application observes its statements."""
    if is_observed(connection):
        return connection.exec_driver_sql(statement, execution_options={"no_parameters": True}).rowcount
    return write_on_driver(connection, statement)


def write_on_driver(connection: Connection, statement: str) -> int:
    """Execute a statement without SQLAlchemy's statement listeners. Return how many rows it has changed or found."""
    cursor = None
    try:
        cursor = connection.connection.cursor()
        cursor.execute(statement)
        row_count = len(cursor.fetchall()) if cursor.description else cursor.rowcount
        cursor.close()
    except BaseException as error:
        raise_as_sqlalchemy(connection, error, statement, cursor)
    return row_count


def send_to_driver(connection: Connection, statement: str) -> None:
    """Execute a savepoint statement. This raises SQLAlchemy exceptions, but bypasses SQLAlchemy's statement listeners.

    After any error other than a missing savepoint, the connection is closed, because its state is unknown.
    """
    dialect = connection.dialect
    driver_error = dialect.loaded_dbapi.Error
    try:
        cursor = connection.connection.cursor()
        cursor.execute(statement)
        cursor.close()
    except driver_error as raised:
        is_lost = dialect.is_disconnect(raised, None, None)
        error = DBAPIError.instance(
            statement, None, raised, driver_error, connection_invalidated=is_lost, dialect=dialect
        )
        is_harmless = isinstance(error, DBAPIError) and is_missing_savepoint(error)
        if not is_harmless:
            connection.invalidate(raised)
        raise error from raised
    except BaseException as raised:
        # A canceled task leaves the server's response unread, so the connection can't be reused.
        connection.invalidate(raised)
        raise


@functools.lru_cache(maxsize=32)
def _compile(query: Select[Any], dialect: Dialect) -> Any:
    return query.compile(dialect=dialect)
