"""Runs a consumer's transactions at READ COMMITTED on the application's engine, in as few round trips as it allows.

| The engine | Round trips |
|---|---|
| was created with that level | 0 |
| has an option for the level, or commits each statement | 4 or more: SQLAlchemy switches the session, and back |
| any other | 1: the level holds for one transaction, so the session needs no change |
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

_LEVEL = "READ COMMITTED"
_IN_TRANSACTION = 1568


def read_committed(engine: Engine | AsyncEngine) -> Engine | AsyncEngine:
    """An engine with the same pool and listeners, whose transactions have that level."""
    if engine.dialect.name == "sqlite":
        return engine
    protect_pool(engine)
    # This is the argument of create_engine(). The server's default would not do: it may change with a failover.
    created_with = level_of_engine(engine.dialect)
    option = engine.get_execution_options().get("isolation_level")
    if (option or created_with) == _LEVEL:
        return engine
    ours = engine.execution_options()
    # The application's engine does not get this listener. It runs before those that the application has added.
    event.listen(
        ours.sync_engine if isinstance(ours, AsyncEngine) else ours, "begin", functools.partial(_set_level, option)
    )
    return ours


def _set_level(option_of_engine: str | None, connection: Connection) -> None:
    vars(connection).pop("get_isolation_level", None)
    if connection.get_execution_options().get("isolation_level") != option_of_engine:
        # A handler has opened another connection through its session's engine, and chosen a level.
        return
    if option_of_engine is not None or in_autocommit(connection):
        switch_level(connection, _LEVEL)
        return
    if _set_for_next_transaction(connection):
        return
    # A listener of the pool has read a table.
    driver: Any = connection.connection
    driver.commit()
    if not _set_for_next_transaction(connection):
        # With completion_type = CHAIN, each commit begins a transaction.
        switch_level(connection, _LEVEL)


def _set_for_next_transaction(connection: Connection) -> bool:
    """Returns False if a transaction has begun already."""
    try:
        connection.exec_driver_sql(f"SET TRANSACTION ISOLATION LEVEL {_LEVEL}")
    except DBAPIError as error:
        if error_code(error) != _IN_TRANSACTION:
            raise
        return False
    # SQLAlchemy would ask the server, which tells only the level of the session.
    vars(connection)["get_isolation_level"] = lambda: _LEVEL
    return True
