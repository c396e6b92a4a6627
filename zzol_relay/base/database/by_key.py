"""Updates or deletes many rows by their keys, with few statements, and without touching any other row."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from sqlalchemy import ColumnElement, Connection, Delete, Dialect, Table, Update, delete, update

from zzol_relay.base.batches import batched

MAX_KEYS = 500
"""Keys per ``IN (...)``. From 1,000 on, MariaDB makes a subquery of the list, and may then read other rows."""


def update_by_key(table: Table, index: str = "PRIMARY") -> Update:
    """An UPDATE that reads this index. Otherwise a server may scan the table, and wait for each locked row."""
    hint = f"FORCE INDEX ({index})"
    return update(table).with_hint(hint, dialect_name="mysql").with_hint(hint, dialect_name="mariadb")


def delete_by_key(
    connection: Connection, table: Table, keys: Iterable[Sequence[Any]], *still: ColumnElement[bool]
) -> int:
    """Delete those of these rows that still meet the conditions. Returns the row count.

    One condition must be on a column outside the key. Otherwise MySQL may scan the primary key despite the hint.
    """
    statements = deletes_by_key(connection.dialect, table, keys, *still)
    return sum(connection.execute(statement).rowcount for statement in statements)


def deletes_by_key(
    dialect: Dialect, table: Table, keys: Iterable[Sequence[Any]], *still: ColumnElement[bool]
) -> Iterator[Delete]:
    """The statements of ``delete_by_key``.

    Rows share a statement if their keys differ only in the last column, as those of one consumer do.
    """
    *first_columns, last_column = table.primary_key
    groups: defaultdict[tuple[Any, ...], list[Any]] = defaultdict(list)
    for *first_values, last_value in keys:
        groups[tuple(first_values)].append(last_value)
    statement = _through_primary_key(dialect, table).where(*still)
    for shared, last_values in groups.items():
        of_group = statement.where(*(column == value for column, value in zip(first_columns, shared, strict=True)))
        for some in batched(last_values, MAX_KEYS):
            yield of_group.where(last_column.in_(some))


def _through_primary_key(dialect: Dialect, table: Table) -> Delete:
    """A DELETE that forces the primary key. For a large part of the table, a server would prefer a full scan.

    A DELETE waits for each locked row that it reads, so it would wait for every running handler. Only the form for
    several tables takes a hint: ``DELETE t FROM t FORCE INDEX (PRIMARY)``.
    """
    if dialect.name == "sqlite":
        return delete(table)
    name = dialect.identifier_preparer.format_table(table)
    return delete(table).prefix_with(name).with_hint("FORCE INDEX (PRIMARY)")
