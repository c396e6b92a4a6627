"""Binds ``bytes`` safely on the application's connection, whatever its SQL mode.

aiomysql and asyncmy 0.2 escape bytes with backslashes even under ``NO_BACKSLASH_ESCAPES``. The server then stores the
backslashes, and an apostrophe ends the literal. In that mode, we send bytes as hexadecimal text through UNHEX instead.
Other modes don't use UNHEX, because it doubles a value's size and keeps drivers from combining rows into one INSERT.

The relay's own connections set their SQL mode, so they don't need this module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, CursorResult, Executable, event

_OURS = "zzol_bytes_as_hex"
"""An execution option that tells our statement from any that the application's event listeners run meanwhile."""


def bytes_safe(connection: Connection) -> Connection | _HexExecutor:
    """Return an executor for one statement that binds bytes. Don't keep it, because the SQL mode can change."""
    if connection.dialect.driver not in ("aiomysql", "asyncmy"):
        return connection
    driver: Any = connection.connection.driver_connection
    # The drivers do follow the session's mode when they escape text, which reveals the mode without a round trip.
    if driver.escape_string("\\") != "\\":
        return connection
    return _HexExecutor(connection)


class _HexExecutor:
    """Executes statements like a ``Connection``, but sends their bytes through UNHEX."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def execute(self, statement: Executable, parameters: Any = None) -> CursorResult[*tuple[Any, ...]]:
        return self._run(self._connection.execute, statement, parameters)

    def exec_driver_sql(self, statement: str, parameters: Any) -> CursorResult[*tuple[Any, ...]]:
        return self._run(self._connection.exec_driver_sql, statement, parameters)

    def _run(
        self, execute: Callable[..., CursorResult[*tuple[Any, ...]]], statement: Executable | str, parameters: Any
    ) -> CursorResult[*tuple[Any, ...]]:
        event.listen(self._connection, "before_cursor_execute", self._rewrite, retval=True)
        try:
            return execute(statement, parameters, execution_options={_OURS: True})
        finally:
            event.remove(self._connection, "before_cursor_execute", self._rewrite)

    def _rewrite(
        self, connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, executemany: bool
    ) -> tuple[str, Any]:
        if context is None or _OURS not in context.execution_options:
            return statement, parameters
        rows = parameters if executemany else [parameters]
        # The driver formats the statement again, so literal percent signs must stay escaped.
        statement = statement.replace("%%", "%%%%") % _placeholders(rows)
        converted = [_hex_row(row) for row in rows]
        return statement, converted if executemany else converted[0]


def _placeholders(rows: Any) -> dict[str, str] | tuple[str, ...]:
    """Return each parameter's placeholder, wrapped in UNHEX if any row has bytes for it."""

    def wrap(key: str | int, placeholder: str) -> str:
        is_binary = any(isinstance(row[key], bytes | bytearray) for row in rows)
        return f"UNHEX({placeholder})" if is_binary else placeholder

    if isinstance(rows[0], dict):
        return {name: wrap(name, f"%({name})s") for name in rows[0]}
    return tuple(wrap(position, "%s") for position in range(len(rows[0])))


def _hex_row(row: Any) -> dict[str, Any] | tuple[Any, ...]:
    if isinstance(row, dict):
        return {name: _hex(value) for name, value in row.items()}
    return tuple(_hex(value) for value in row)


def _hex(value: Any) -> Any:
    return value.hex() if isinstance(value, bytes | bytearray) else value
