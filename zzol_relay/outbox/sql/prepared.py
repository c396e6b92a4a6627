"""Precompiled statements for the hot path. They are compiled once, and then sent as text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from sqlalchemy import BindParameter, Connection, CursorResult, Dialect, bindparam

from zzol_relay.base.database.connections.binary_values import bytes_safe

IDS: BindParameter[int] = bindparam("ids", expanding=True, literal_execute=True)
"""The parameter for ``id.in_(IDS)``. Its value must be a non-empty list of row IDs."""
_IDS_IN_TEXT = "__[POSTCOMPILE_ids]"
_NAMED = re.compile(r"%\((\w+)\)s")


class PreparedSql:
    """A statement that is compiled once per driver, saving 25 to 200 µs of SQLAlchemy overhead per call.

    Except on SQLite, parameters and results bypass SQLAlchemy's type conversion.
    """

    def __init__(self, statement: Any) -> None:
        self.statement = statement
        self._compiled: dict[tuple[str, str], tuple[str, dict[str, Any], Sequence[str] | None]] = {}

    def execute(
        self, connection: Connection, values: dict[str, Any], prefix: str = ""
    ) -> CursorResult[*tuple[Any, ...]]:
        """Execute the statement with ``prefix`` prepended. ``values`` must have the same keys on every call."""
        dialect = connection.dialect
        if dialect.name == "sqlite":
            # Unlike the MySQL drivers, the SQLite driver needs SQLAlchemy to convert datetimes.
            return connection.execute(self.statement, values)
        text, constants, positions = self._compile(dialect, values)
        parameters = {**constants, **values}
        if IDS.key in parameters:
            text = text.replace(_IDS_IN_TEXT, ",".join(map(str, parameters.pop(IDS.key))))
        if positions is None:
            return bytes_safe(connection).exec_driver_sql(prefix + text, parameters)
        ordered = tuple([parameters[name] for name in positions if name != IDS.key])
        return bytes_safe(connection).exec_driver_sql(prefix + text, ordered)

    def insert_all(
        self, connection: Connection, rows: Sequence[dict[str, Any]], prefix: str
    ) -> CursorResult[*tuple[Any, ...]]:
        """Expand this single-row INSERT to insert all ``rows`` in one statement. Not supported on SQLite."""
        text, constants, positions = self._compile(connection.dialect, rows[0])
        head, _, one_row = text.rpartition(" VALUES ")
        if positions is None:
            positions = _NAMED.findall(one_row)
            one_row = _NAMED.sub("%s", one_row)
        ordered = tuple(row[name] if name in row else constants[name] for row in rows for name in positions)
        all_rows = ", ".join([one_row] * len(rows))
        return bytes_safe(connection).exec_driver_sql(f"{prefix}{head} VALUES {all_rows}", ordered)

    def _compile(self, dialect: Dialect, values: dict[str, Any]) -> tuple[str, dict[str, Any], Sequence[str] | None]:
        key = (dialect.name, dialect.driver)
        if key not in self._compiled:
            compiled = self.statement.compile(dialect=dialect, column_keys=list(values))
            self._compiled[key] = (str(compiled), dict(compiled.params), compiled.positiontup)
        return self._compiled[key]
