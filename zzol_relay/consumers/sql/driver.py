"""Sends the statements that each event needs straight to the driver, which takes far less CPU time."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_missing_savepoint
from zzol_relay.base.database.listeners import has_foreign


def execute(connection: Connection, statement: str, values: tuple[Any, ...] = ()) -> int:
    """Like ``exec_driver_sql`` in a transaction, for a statement without rows. Returns its row count.

    It goes through SQLAlchemy if that would log it, or pass it to a listener such as a tracer.
    """
    if _is_observed(connection):
        return connection.exec_driver_sql(statement, values).rowcount
    return execute_directly(connection, statement, values)


def may_bypass(connection: Connection) -> bool:
    """Whether nobody would notice ``execute_directly`` in place of ``Connection.execute``."""
    events = connection.dispatch
    return not (_is_observed(connection) or events.before_execute or events.after_execute)


def execute_directly(connection: Connection, statement: str, values: tuple[Any, ...]) -> int:
    cursor = None
    try:
        cursor = connection.connection.cursor()
        connection.dialect.do_execute(cursor, statement, values)
        count = cursor.rowcount
        cursor.close()
    except BaseException as error:
        # This wraps the error, and invalidates the pool after a disconnect.
        connection._handle_dbapi_exception(error, statement, values, cursor, None)
    return count


def _is_observed(connection: Connection) -> bool:
    events = connection.dispatch
    if connection._echo or events.before_cursor_execute or events.after_cursor_execute:
        return True
    of_dialect = connection.dialect.dispatch
    return has_foreign([of_dialect.do_execute, of_dialect.handle_error])


def send_to_driver(connection: Connection, statement: str) -> None:
    """Run a statement about a savepoint. Raises the errors of SQLAlchemy, but calls none of its listeners.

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
        # A task that was cancelled has not read the server's response.
        connection.invalidate(raised)
        raise
