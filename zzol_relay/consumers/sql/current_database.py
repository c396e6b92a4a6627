"""Keep a handler's ``USE`` from reaching the inbox's statements, the next handler, or the application's pool.

A handler may select another database if it switches back. Otherwise we switch back, and the handler fails, because its
commit listeners and callbacks would write to a database that they don't expect. A handler that never switches pays no
statement for this.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, TextClause

from zzol_relay.base.database.connections.application.before_command import Work, command_hook, is_mysqlclient
from zzol_relay.base.database.connections.application.statement_effects import selects_database
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin
from zzol_relay.base.errors import RelayError
from zzol_relay.consumers.sql.driver import send_to_driver

_SELECT_DATABASE = "SELECT DATABASE() AS zzol_database"
"""The label matches the ProxySQL rule that sends the relay's queries to the writer."""


class CurrentDatabase:
    """Watches the handlers of one transaction. ``is_pooled`` is false for a connection that is borrowed from Django."""

    rank = "~~"
    """After the idle limit's listener, which first stops the pings."""

    def __init__(self, connection: Connection, *, is_pooled: bool) -> None:
        self._connection = connection
        self._is_pooled = is_pooled
        self._hook = command_hook(connection)
        self._driver = inspect.unwrap(connection.connection.driver_connection)  # type: ignore[arg-type]
        self._is_watching = False
        self._original: str | None = None
        """The database to switch back to. It's read only when the handler is about to select another."""

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        self._start_watching()
        try:
            yield
        finally:
            self._stop_watching()
            left_in = self._switch_back()
        if left_in is not None:
            raise RelayError(
                f"the handler ended with the database {left_in!r} selected; switch back before it returns, or qualify"
                " the table names instead of running USE, as in tenant.table"
            )

    def before_command(self, sql: str | bytes) -> Work | None:
        # The driver's select_db() sends a command without SQL.
        if self._is_watching and (not sql or selects_database(sql)):
            self._is_watching = False
            return self._read_original
        return None

    def before_statement(self, connection: Connection, statement: object) -> None:
        """Stand in for the command hook on a connection that has none."""
        if self._hook is None and connection is self._connection and isinstance(statement, str | TextClause):
            sql = statement if isinstance(statement, str) else statement.text
            if work := self.before_command(sql):
                work(connection)

    def _start_watching(self) -> None:
        self._is_watching = self._connection.dialect.name != "sqlite"
        if self._hook is not None:
            self._hook.add(self)
        if is_mysqlclient(self._driver):
            # mysqlclient's own method would bypass the hook.
            vars(self._driver)["select_db"] = functools.partial(_use, self._driver)

    def _stop_watching(self) -> None:
        self._is_watching = False
        if self._hook is not None:
            self._hook.remove(self)
        if is_mysqlclient(self._driver):
            vars(self._driver).pop("select_db", None)

    def _read_original(self, through: Connection) -> None:
        self._original = through.exec_driver_sql(_SELECT_DATABASE).scalar()
        if self._is_pooled:
            call_at_checkin(self._connection, self._at_checkin)

    def _switch_back(self) -> str | None:
        """Select the original database again, and return the one that the handler has left selected, if any."""
        connection = self._connection
        if self._original is None or connection.invalidated or (self._is_pooled and not connection.in_transaction()):
            return None
        current: str | None = connection.exec_driver_sql(_SELECT_DATABASE).scalar()
        has_switched = current != self._original
        if has_switched:
            send_to_driver(connection, _use_statement(self._original))
        self._original = None
        return current if has_switched else None

    def _at_checkin(self, driver: Any) -> None:
        """Switch back if the transaction ended too early for ``_switch_back``, as it does when a flush fails."""
        if self._original is not None:
            _use(driver, self._original)


def _use(driver: Any, name: str) -> None:
    cursor = driver.cursor()
    cursor.execute(_use_statement(name))
    cursor.close()


def _use_statement(name: str) -> str:
    quoted = name.replace("`", "``")
    return f"USE `{quoted}`"
