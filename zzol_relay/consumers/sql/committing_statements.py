"""Refuse the statements that would commit a handler's transaction, because a retry would repeat its earlier writes.

The list follows "Statements That Cause an Implicit Commit" in the manuals of MySQL and MariaDB. A statement inside a
stored procedure or a prepared statement is invisible here; ``transactions/savepoint.py`` detects its commit afterwards.
"""

from __future__ import annotations

import re

from sqlalchemy import Dialect, TextClause
from sqlalchemy.schema import ExecutableDDLElement

from zzol_relay.base.errors import RelayError

# The server executes the content of a comment such as /*!50000 ... */, so only its delimiters are skipped.
_GAP = r"(?>\s|/\*M?!\d*|\*/|/\*.*?\*/|--[^\n]*|\#[^\n]*)"
_ON_MYSQL = re.compile(
    rf"""
    {_GAP}*+ (?:SET {_GAP}++ STATEMENT \b .*? \b FOR {_GAP}++)?
    (
        CREATE (?! {_GAP}++ (?:OR {_GAP}++ REPLACE {_GAP}++)? TEMPORARY \b)
      | DROP (?! {_GAP}++ (?:TEMPORARY|PREPARE) \b)
      | BEGIN (?! {_GAP}++ NOT \b)
      | RESET (?! {_GAP}++ PERSIST \b)
      | ANALYZE (?= {_GAP}++ (?:TABLES?|LOCAL|NO_WRITE_TO_BINLOG) \b)
      | LOAD {_GAP}++ INDEX
      | SET {_GAP}++ (?:PASSWORD | DEFAULT {_GAP}++ ROLE)
      | SET \b (?:[^'"]*? [\s,.] | \s*) (?:@@)? AUTOCOMMIT (?= \s* :?= (?! \s* '? (?:0|OFF|FALSE) \b))
      | ALTER | BACKUP | CACHE | CHANGE | CHECK | COMMIT | FLUSH | GRANT | IMPORT | INSTALL | LOCK | OPTIMIZE | RENAME
      | REPAIR | REVOKE | START | STOP | TRUNCATE | UNINSTALL
    ) \b
    """,
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)
_ON_SQLITE = re.compile(rf"{_GAP}*+(COMMIT|END)\b", re.IGNORECASE | re.DOTALL)
"""SQLite can roll back DDL."""
_PATTERNS = {"mysql": _ON_MYSQL, "mariadb": _ON_MYSQL, "sqlite": _ON_SQLITE}


def refuse_commit(statement: object, dialect: Dialect) -> None:
    """Raise ``RelayError`` if the statement, given as text or as a SQLAlchemy construct, would commit."""
    if isinstance(statement, TextClause):
        statement = statement.text
    elif isinstance(statement, ExecutableDDLElement):
        statement = str(statement.compile(dialect=dialect))
    pattern = _PATTERNS.get(dialect.name)
    if pattern is None or not isinstance(statement, str):
        return
    if found := pattern.match(statement):
        keyword = re.split(r"\W", found[1])[0].upper()
        raise RelayError(
            f"a consumer's handler must not run this {keyword} statement: it commits, so a retry would repeat the"
            " handler's earlier writes; use DELETE instead of TRUNCATE, write TEMPORARY to create or drop a temporary"
            " table, and run other such statements on a connection of your own"
        )
