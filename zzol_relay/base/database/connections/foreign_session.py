"""Keeps our statements independent of the state of the application's session, which we must not change."""

from __future__ import annotations

import functools
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.engine.interfaces import IsolationLevel

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin, connect_arguments, level_of_engine, own_creator
from zzol_relay.base.database.tables import Tables

_KEY = "zzol_relay.on_latest"
_tables = functools.cache(Tables)


def on_latest(connection: Connection) -> str:
    """The SQL prefix for a statement that locks a row, which may be newer than the transaction's snapshot.

    With ``innodb_snapshot_isolation``, MariaDB would roll back the whole transaction (error 1020). The application's
    own statements keep that protection. MySQL and older releases of MariaDB lack the variable.
    """
    if not getattr(connection.dialect, "is_mariadb", False):
        return ""
    info = connection.info
    if _KEY not in info:
        known = connection.exec_driver_sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'").all()
        info[_KEY] = "SET STATEMENT innodb_snapshot_isolation = OFF FOR " if known else ""
    return str(info[_KEY])


def in_autocommit(connection: Connection) -> bool:
    """Whether each statement is a transaction of its own, by SQLAlchemy's option or by the driver's."""
    dbapi = connection.connection.dbapi_connection
    get_autocommit = getattr(dbapi, "get_autocommit", None) or getattr(
        getattr(dbapi, "driver_connection", None), "get_autocommit", None
    )
    requested_level = connection.get_execution_options().get("isolation_level")
    return requested_level == "AUTOCOMMIT" or (
        requested_level is None and get_autocommit is not None and get_autocommit() is True
    )


def switch_level(connection: Connection, level: str) -> None:
    """Change the isolation level until the connection is back in its pool. Call ``protect_pool`` first.

    SQLAlchemy sets the level back, but leaves the driver's own autocommit off. The application's next writes on this
    connection would never be committed.
    """
    if in_autocommit(connection) and _connects_in_autocommit(connection.engine):
        # This comes after SQLAlchemy's own callback.
        call_at_checkin(connection, lambda driver: driver.autocommit(True))
    connection.execution_options(isolation_level=level)


def ensure_level(connection: Connection, level: IsolationLevel) -> None:
    """Like ``switch_level``, but saves the two round trips that would set the level back to the same one.

    It always sets the level: the application may have changed it in SQL, and a failover can change the default.
    """
    dialect = connection.dialect
    reset_level = level_of_engine(dialect) or dialect.default_isolation_level
    has_option = "isolation_level" in connection.get_execution_options()
    if reset_level != level or has_option or in_autocommit(connection) or connection.in_transaction():
        switch_level(connection, level)
        return
    driver: Any = connection.connection.dbapi_connection
    dialect.set_isolation_level(driver, level)


def _connects_in_autocommit(engine: Engine) -> bool:
    """Whether the connect arguments enable autocommit. The server's status flag is wrong behind some proxies."""
    if own_creator(engine) is not None:
        return False
    _, arguments = connect_arguments(engine)
    return bool(arguments.get("autocommit"))


def qualified_tables(database: Database, connection: Connection) -> Tables:
    """The tables that the relay reads, with their database in their names: the session may have run ``USE``."""
    if database.is_sqlite or database.tables.metadata.schema:
        return database.tables
    own = database.engine.dialect
    name = getattr(own, "default_schema_name", None)
    if name is None and connection.dialect.default_schema_name == database.url.database:
        name = database.url.database
    if name is None:
        # Connect arguments and listeners can choose another database than the URL does.
        with database.engine.connect():
            name = own.default_schema_name
    return _tables(database.tables.prefix, name)
