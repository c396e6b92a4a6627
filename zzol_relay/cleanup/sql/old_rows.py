"""Finds the old rows of a table page by page, and reads no row twice.

A search from the beginning would read again, for each page, the rows that stay. During a long transaction, such as a
nightly dump, it would also read the index entries of all deleted rows, because the server keeps them that long.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Column, ColumnElement, Row, Select, Table, select


class OldRows:
    """The rows of ``table`` that meet ``is_old``, in the order of the index whose name ends with ``index``."""

    def __init__(self, table: Table, index: str, is_old: ColumnElement[bool]) -> None:
        self.table = table
        self.is_old = is_old
        self._index = f"ix_{table.name}_{index}"
        (indexed,) = (each.columns for each in table.indexes if each.name == self._index)
        # Each entry of an index ends with the primary key.
        self._order = [*indexed, *(column for column in table.primary_key if column.name not in indexed)]

    def page(self, last: Row[Any] | None, size: int) -> Select[Any]:
        """The query for the rows after ``last``, which is the last row of the page before."""
        page: Select[Any] = select(*self._order).where(self.is_old)
        if last is not None:
            page = page.where(_after(self._order, last))
        hint = f"FORCE INDEX ({self._index})"
        page = page.with_hint(self.table, hint, "mysql").with_hint(self.table, hint, "mariadb")
        return page.order_by(*self._order).limit(size)

    def keys(self, rows: Sequence[Row[Any]]) -> list[list[Any]]:
        """The primary keys of a page's rows."""
        return [[getattr(row, column.name) for column in self.table.primary_key] for row in rows]


def _after(columns: Sequence[Column[Any]], values: Sequence[Any]) -> ColumnElement[bool]:
    """``(a, b) > (1, 2)`` as ``a > 1 OR (a = 1 AND b > 2)``, because the servers use no index to compare tuples."""
    is_greater: ColumnElement[bool] = columns[0] > values[0]
    if len(columns) == 1:
        return is_greater
    is_equal: ColumnElement[bool] = columns[0] == values[0]
    return is_greater | (is_equal & _after(columns[1:], values[1:]))
