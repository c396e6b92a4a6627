"""Reads, updates or deletes many rows by their keys, with few statements, and without touching any other row."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVarTuple

from sqlalchemy import ColumnElement, Connection, Delete, Dialect, FromClause, Select, Table, Update, delete, update

from zzol_relay.base.batches import batched

Ts = TypeVarTuple("Ts")

MAX_KEYS = 500
"""Maximum keys per ``IN (...)``. MariaDB turns a list of 1,000 or more into a subquery, which may read other rows."""


def force_index(query: Select[*Ts], table: FromClause, index: str) -> Select[*Ts]:
    hint = f"FORCE INDEX ({index})"
    return query.with_hint(table, hint, "mysql").with_hint(table, hint, "mariadb")


def update_by_key(table: Table, index: str = "PRIMARY") -> Update:
    """Build an UPDATE that forces ``index``. Otherwise the server may scan the table and block on every locked row."""
    hint = f"FORCE INDEX ({index})"
    return update(table).with_hint(hint, dialect_name="mysql").with_hint(hint, dialect_name="mariadb")


def delete_by_key(
    connection: Connection, table: Table, keys: Iterable[Sequence[Any]], *conditions: ColumnElement[bool]
) -> int:
    """Delete the rows with the given keys that meet the ``conditions``, and return the row count.

    At least one condition must be on a non-key column, or MySQL may scan the primary key despite the index hint.
    """
    statements = deletes_by_key(connection.dialect, table, keys, *conditions)
    return sum(connection.execute(statement).rowcount for statement in statements)


def deletes_by_key(
    dialect: Dialect, table: Table, keys: Iterable[Sequence[Any]], *conditions: ColumnElement[bool]
) -> Iterator[Delete]:
    """Yield the statements that ``delete_by_key`` executes.

    Rows are deleted together if their keys differ only in the last column, such as the inbox rows of one consumer.
    """
    *first_columns, last_column = table.primary_key
    groups: defaultdict[tuple[Any, ...], list[Any]] = defaultdict(list)
    for *first_values, last_value in keys:
        groups[tuple(first_values)].append(last_value)
    statement = _through_primary_key(dialect, table).where(*conditions)
    for shared, last_values in groups.items():
        of_group = statement.where(*(column == value for column, value in zip(first_columns, shared, strict=True)))
        for some in batched(last_values, MAX_KEYS):
            yield of_group.where(last_column.in_(some))


def _through_primary_key(dialect: Dialect, table: Table) -> Delete:
    """Build a DELETE that forces the primary key, even when it covers enough rows for the server to prefer a full scan.

    A DELETE blocks on every locked row that it reads, so a full scan would wait for every running handler. Only the
    multi-table syntax accepts an index hint: ``DELETE t FROM t FORCE INDEX (PRIMARY)``.
    """
    if dialect.name == "sqlite":
        return delete(table)
    name = dialect.identifier_preparer.format_table(table)
    return delete(table).prefix_with(name).with_hint("FORCE INDEX (PRIMARY)")
