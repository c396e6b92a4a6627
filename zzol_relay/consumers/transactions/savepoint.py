"""Runs a handler in a savepoint, and finds out what became of the transaction meanwhile.

The savepoint lets us undo one handler and keep the work of the others. It also shows whether the transaction is still
the same: a handler can catch the error of a deadlock and continue in a new one, and SQLAlchemy does not notice that.

It is made in SQL, because ``Session.begin_nested()`` would call the application's ``after_commit`` listeners.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from zzol_relay.base.database.connections.errors import ConnectionLostError, RolledBackError, is_missing_savepoint
from zzol_relay.base.errors import RelayError
from zzol_relay.consumers.sql.savepoints import send_to_driver
from zzol_relay.consumers.timeouts import HandlerTimeoutError

_ROLLED_BACK = (
    "the transaction was rolled back while the handler ran: by a deadlock, or by the handler itself;"
    " a handler must not roll back, and must not close its session"
)


class Ending(NamedTuple):
    """How a handler ended: the ``error`` that undid its open changes, and whether it has ``committed``."""

    error: Exception | None
    committed: bool


def run_in_savepoint(
    session: Session, connection: Connection, handler: Callable[[], None], was_committed: Callable[[], bool]
) -> Ending:
    """Run the handler, which also flushes. If this returns, earlier work is still there. Otherwise you must roll back.

    ``connection`` is that of the session. If the transaction has ended, ``was_committed`` must tell whether a row that
    it wrote earlier exists.
    """
    send_to_driver(connection, "SAVEPOINT zzol_handler")
    error = None
    try:
        handler()
    except HandlerTimeoutError as timeout:
        # Its closed connection is no outage. The handler was alone in the transaction, so no other work is lost.
        return Ending(timeout, committed=False)
    except Exception as raised:
        error = raised
    if connection.invalidated:
        raise ConnectionLostError("the connection to the database was lost while the handler ran") from error
    if connection.closed:
        raise RolledBackError(_ROLLED_BACK) from error
    if not connection.in_transaction():
        # SQLAlchemy rolls back everything if a flush fails.
        raise error or RelayError("the handler caught the error of a flush; put that step into begin_nested()")
    survived = _try(connection, "RELEASE SAVEPOINT zzol_handler") if error is None else _undo(session, connection)
    if survived:
        return Ending(error, committed=False)
    if error is not None:
        # Undo what it wrote after the transaction had ended.
        connection.exec_driver_sql("ROLLBACK")
    if not was_committed():
        raise RolledBackError(_ROLLED_BACK) from error
    return Ending(error, committed=True)


def _undo(session: Session, connection: Connection) -> bool:
    """Undo the handler's changes, in the database and in the session. False if the savepoint is gone."""
    try:
        while (left_open := session.get_nested_transaction()) is not None:
            left_open.rollback()
    except DBAPIError as error:
        if not is_missing_savepoint(error):
            raise
    session.expunge_all()
    return _try(connection, "ROLLBACK TO SAVEPOINT zzol_handler")


def _try(connection: Connection, statement: str) -> bool:
    try:
        send_to_driver(connection, statement)
    except DBAPIError as error:
        if is_missing_savepoint(error):
            return False
        raise
    return True
