"""Asks the server whether another connection of the application is running statements."""

from __future__ import annotations

from sqlalchemy import Connection

_ACTIVE = "SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = %s AND (COMMAND <> 'Sleep' OR TIME < 1)"


def session_id(connection: Connection) -> int | None:
    """The id that the server gave this connection at its login. This takes no statement."""
    thread_id = getattr(connection.connection.dbapi_connection, "thread_id", None)
    return thread_id() if thread_id else None


def is_active(connection: Connection, other_id: int) -> bool:
    """Whether that session runs a statement, or has just run one. Those of other database users may be invisible."""
    return connection.exec_driver_sql(_ACTIVE, (other_id,)).first() is not None
