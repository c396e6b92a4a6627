"""Runs our statements in the application's session without relying on the session's state or leaving it changed."""

from __future__ import annotations

from sqlalchemy import Connection

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.tables import Tables, shared_tables

_KEY = "zzol_relay.on_latest"


def on_latest(connection: Connection) -> str:
    """Return a SQL prefix that lets a statement lock a row that has changed since the transaction's snapshot.

    With ``innodb_snapshot_isolation`` on, MariaDB would roll back the whole transaction (error 1020). The prefix turns
    it off for one statement, so the application's statements stay protected. MySQL and older MariaDB versions lack the
    variable and get an empty prefix.
    """
    if not getattr(connection.dialect, "is_mariadb", False):
        return ""
    info = connection.info
    if _KEY not in info:
        known = connection.exec_driver_sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'").all()
        info[_KEY] = "SET STATEMENT innodb_snapshot_isolation = OFF FOR " if known else ""
    return str(info[_KEY])


def row_locks_only(connection: Connection) -> str:
    """Return a SQL prefix that keeps a plain INSERT from locking the whole table.

    If a session has turned off its unique and foreign key checks, MariaDB treats an INSERT into an empty table as a
    bulk load.
    """
    return "SET STATEMENT unique_checks = 1 FOR " if getattr(connection.dialect, "is_mariadb", False) else ""


def in_autocommit(connection: Connection) -> bool:
    """Return whether the connection is in autocommit mode, enabled through either SQLAlchemy or the driver."""
    dbapi = connection.connection.dbapi_connection
    get_autocommit = getattr(dbapi, "get_autocommit", None) or getattr(
        getattr(dbapi, "driver_connection", None), "get_autocommit", None
    )
    requested_level = connection.get_execution_options().get("isolation_level")
    return requested_level == "AUTOCOMMIT" or (
        requested_level is None and get_autocommit is not None and get_autocommit() is True
    )


def qualified_tables(database: Database, connection: Connection) -> Tables:
    """Return the relay's tables qualified with their database name, in case the session has run ``USE``."""
    if database.is_sqlite or database.tables.metadata.schema:
        return database.tables
    own = database.engine.dialect
    name = getattr(own, "default_schema_name", None)
    if name is None and connection.dialect.default_schema_name == database.url.database:
        name = database.url.database
    if name is None:
        # Ask the server, because connect arguments and listeners can override the database in the URL.
        with database.engine.connect():
            name = own.default_schema_name
    return shared_tables(database.tables.prefix, name)
