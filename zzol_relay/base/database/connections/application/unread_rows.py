"""Refuse to use an application's connection while it has unread rows, which a statement would make the driver drop."""

from __future__ import annotations

from typing import Any

from sqlalchemy import AdaptedConnection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.application.before_command import would_discard_rows
from zzol_relay.base.database.sqlalchemy_versions import CLOSES_ASYNC_CURSORS
from zzol_relay.base.errors import RecordingError

_COMMANDS_OUT_OF_SYNC = 2014
_NO_MORE_RESULTS = -1


def refuse_unread_rows(dbapi_connection: Any) -> None:
    if has_unread_rows(dbapi_connection):
        raise RecordingError(
            "this connection has unread rows of a streamed result or a procedure, which the relay's statements would"
            " discard. Fetch them first with .all(), close the result or its cursor, or read with a second connection"
        )


def has_unread_rows(dbapi_connection: Any) -> bool:
    """Return whether rows are being streamed, or further results may follow. This normally sends no statement."""
    driver = getattr(dbapi_connection, "driver_connection", dbapi_connection)
    if hasattr(driver, "store_result"):
        return _has_unread_on_mysqlclient(driver)
    if would_discard_rows(driver):
        return True
    if not getattr(getattr(driver, "_result", None), "has_next", False):
        return False
    is_async = isinstance(dbapi_connection, AdaptedConnection)
    if CLOSES_ASYNC_CURSORS or not is_async:
        return True
    # The application can't close this procedure's cursor, so wait here for the procedure to end or fail.
    try:
        dbapi_connection.cursor().execute("DO 0")
    except driver.Error as error:
        raise DBAPIError.instance(None, None, error, driver.Error) from error
    return False


def _has_unread_on_mysqlclient(driver: Any) -> bool:
    if not driver.open:
        return False
    if hasattr(driver, "more_results") and driver.more_results():
        return True
    try:
        return bool(driver.next_result() != _NO_MORE_RESULTS)
    except driver.Error as error:
        if error.args[0] == _COMMANDS_OUT_OF_SYNC:
            return True
        raise DBAPIError.instance(None, None, error, driver.Error) from error
