"""Sends the savepoint statements of each event straight to the driver, which takes far less CPU time."""

from __future__ import annotations

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import is_missing_savepoint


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
