"""Change the isolation level of a connection from the application's pool, and restore what the connection had.

SQLAlchemy's ``isolation_level`` option can't do that. At check-in, it sets the level that the engine's first connection
had, which undoes whatever the application has set with a listener or with SQL.

Call ``protect_pool`` before using this module's functions that change a level.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.application.foreign_session import in_autocommit
from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin, replace_execution_options

_IN_TRANSACTION = 1568
_CHAINS = "zzol_relay.chains_transactions"
# MariaDB and MySQL each ignore the other's conditional comment. This module's labels match the ProxySQL rule that sends
# the relay's queries to the writer.
_SELECT_LEVEL = "SELECT /*M! @@SESSION.tx_isolation */ /*!80000 @@SESSION.transaction_isolation */ AS zzol_level"

_raised: weakref.WeakSet[Any] = weakref.WeakSet()
"""The transactions whose level ``try_to_repeat_reads`` has raised."""


def session_level(connection: Connection) -> str:
    """Ask the server for the session's level, such as ``"READ COMMITTED"``."""
    return _select_text(connection, _SELECT_LEVEL).replace("-", " ")


def set_for_transaction(connection: Connection, level: str) -> None:
    """Run the next transaction at ``level``. This usually takes one statement, and leaves nothing to restore."""
    if not _chains_transactions(connection):
        _suspend_autocommit(connection, level)
        if try_to_set_for_transaction(connection, level):
            return
        # A pool listener has started a transaction by reading a table. End that transaction and try again.
        driver: Any = connection.connection
        driver.commit()
        if try_to_set_for_transaction(connection, level):
            return
        connection.info[_CHAINS] = True
    set_until_checkin(connection, level)


def try_to_set_for_transaction(connection: Connection, level: str) -> bool:
    """Set the level for the next transaction. Return False if a transaction is already open."""
    if not _try_to_set(connection, level):
        return False
    # SQLAlchemy's own method would query the server, which reports the session's level rather than the transaction's.
    vars(connection)["get_isolation_level"] = lambda: level
    return True


def try_to_repeat_reads(connection: Connection) -> bool:
    """Give the application's transaction at least REPEATABLE READ. Return False if it has begun at a weaker level."""
    transaction = connection.get_transaction()
    if transaction in _raised:
        return True
    # If the relay has chosen this transaction's level, the session's level says nothing.
    chosen = vars(connection).get("get_isolation_level")
    if not (chosen() if chosen else session_level(connection)).startswith("READ "):
        return True
    if _chains_transactions(connection) or not _try_to_set(connection, "REPEATABLE READ"):
        return False
    _raised.add(connection.get_transaction())
    return True


def set_until_checkin(connection: Connection, level: str) -> None:
    """Run all transactions at ``level`` until the connection returns to its pool."""
    _suspend_autocommit(connection, level)
    # Read it each time, because the application may have changed it since our last checkout.
    call_at_checkin(connection, functools.partial(_restore_level, session_level(connection)))
    connection.exec_driver_sql(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
    # An open transaction would keep its level, and so would one that is chained to it.
    connection.exec_driver_sql("COMMIT AND NO CHAIN")


def _try_to_set(connection: Connection, level: str) -> bool:
    try:
        connection.exec_driver_sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
    except DBAPIError as error:
        if error_code(error) != _IN_TRANSACTION:
            raise
        return False
    return True


def _restore_level(level: str, driver: Any) -> None:
    cursor = driver.cursor()
    cursor.execute(f"SET SESSION TRANSACTION ISOLATION LEVEL {level}")
    cursor.execute("ROLLBACK AND NO CHAIN")
    cursor.close()


def _suspend_autocommit(connection: Connection, level: str) -> None:
    """Turn autocommit off until check-in, and make the connection's options show ``level`` instead of another one."""
    options = connection.get_execution_options()
    if in_autocommit(connection):
        # Ask the server, because the status flag that the driver reports is wrong behind some proxies.
        if connection.exec_driver_sql("SELECT @@SESSION.autocommit AS zzol_autocommit").scalar_one():
            call_at_checkin(connection, lambda driver: driver.autocommit(True))
        pooled: Any = connection.connection
        pooled.dbapi_connection.autocommit(False)
    elif "isolation_level" not in options:
        return
    replace_execution_options(connection, options.union({"isolation_level": level}))


def _chains_transactions(connection: Connection) -> bool:
    """Return whether each commit starts another transaction, which would pass our level on to the application."""
    info = connection.info
    if _CHAINS not in info:
        info[_CHAINS] = _select_text(connection, "SELECT @@SESSION.completion_type AS zzol_completion") == "CHAIN"
    return bool(info[_CHAINS])


def _select_text(connection: Connection, statement: str) -> str:
    value = connection.exec_driver_sql(statement).scalar_one()
    return value.decode() if isinstance(value, bytes) else str(value)
