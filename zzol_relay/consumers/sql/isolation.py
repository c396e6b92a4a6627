"""Run a consumer's transactions at READ COMMITTED on the application's engine, with as few round trips as possible.

| Engine | Extra round trips |
|---|---|
| Already uses READ COMMITTED | 0 |
| Has another level as an execution option, or autocommits | 4 or more: SQLAlchemy sets and restores the session level |
| Any other | 1: the level is set for the next transaction only, so there is nothing to restore |

A busy consumer sets the session level once for many transactions (see ``kept_connections``).
"""

from __future__ import annotations

import functools
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.connections.foreign_session import in_autocommit, switch_level
from zzol_relay.base.database.connections.pools import protect_pool
from zzol_relay.base.database.sqlalchemy_private import level_of_engine
from zzol_relay.consumers.sql.kept_connections import is_kept, is_reused, watch_level

_LEVEL = "READ COMMITTED"
_IN_TRANSACTION = 1568


def read_committed(engine: Engine | AsyncEngine) -> Engine | AsyncEngine:
    """Return a copy of ``engine`` that shares its pool and listeners, but uses READ COMMITTED. SQLite needs none."""
    if engine.dialect.name == "sqlite":
        return engine
    protect_pool(engine)
    # Check the level passed to create_engine(). Don't rely on the server's default, which may change in a failover.
    created_with = level_of_engine(engine.dialect)
    option = engine.get_execution_options().get("isolation_level")
    ours = engine.execution_options()
    if (option or created_with) == _LEVEL:
        return ours
    _intercept(ours.sync_engine if isinstance(ours, AsyncEngine) else ours, option)
    return ours


def _intercept(engine: Engine, option_of_engine: str | None) -> Engine:
    """Set the level on the engine's connections, and on those of any engine that is derived from it."""

    def execution_options(**options: Any) -> Engine:
        return _intercept(type(engine).execution_options(engine, **options), option_of_engine)

    vars(engine)["connect"] = functools.partial(_connect, engine, option_of_engine)
    vars(engine)["execution_options"] = execution_options
    return engine


def _connect(engine: Engine, option_of_engine: str | None) -> Connection:
    connection = type(engine).connect(engine)
    # Listen to the connection, and only if necessary, because any listener slows down each statement. Ours then runs
    # before the listeners of the application's engine.
    if not is_reused(connection):
        event.listen(connection, "begin", functools.partial(_set_level, option_of_engine))
    return connection


def _set_level(option_of_engine: str | None, connection: Connection) -> None:
    vars(connection).pop("get_isolation_level", None)
    if connection.get_execution_options().get("isolation_level") != option_of_engine:
        # A handler opened another connection from its session's engine and chose its own level. Leave that alone.
        return
    if option_of_engine is not None or is_kept(connection) or in_autocommit(connection):
        switch_level(connection, _LEVEL)
        watch_level(connection)
        return
    if _set_for_next_transaction(connection):
        return
    # A pool listener has started a transaction by reading a table. End that transaction and try again.
    driver: Any = connection.connection
    driver.commit()
    if not _set_for_next_transaction(connection):
        # With completion_type = CHAIN, every commit starts a new transaction, so set the level on the session instead.
        switch_level(connection, _LEVEL)


def _set_for_next_transaction(connection: Connection) -> bool:
    """Set the isolation level for the next transaction. Return False if a transaction is already open."""
    try:
        connection.exec_driver_sql(f"SET TRANSACTION ISOLATION LEVEL {_LEVEL}")
    except DBAPIError as error:
        if error_code(error) != _IN_TRANSACTION:
            raise
        return False
    # SQLAlchemy's own method would query the server, which reports the session's level rather than the transaction's.
    vars(connection)["get_isolation_level"] = lambda: _LEVEL
    return True
