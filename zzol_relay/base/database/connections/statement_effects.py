"""Tell from a statement's text what it can do to the open transaction."""

from __future__ import annotations

import enum
import re


class Effect(enum.Enum):
    NONE = enum.auto()
    """The statement neither commits nor undoes anything, even if it fails."""
    UNKNOWN = enum.auto()
    """Only the server knows. Any ordinary statement can end in a deadlock, which rolls the transaction back."""
    ROLLBACK = enum.auto()
    COMMIT = enum.auto()
    MAY_COMMIT = enum.auto()
    """The statement is of a kind that commits, such as DDL, but the transaction may also go on."""


_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE
_COMMENT = rb"/\*(?!M?!).*?\*/ | (?:--\s|\#)[^\n]*"
_PREFIX = rb"(?> (?: \s | /\*M?!\d* | %b | SET\s+STATEMENT\s.*?\sFOR\s )* )" % _COMMENT
"""What may precede a statement's first word. The server runs the contents of a ``/*! ... */`` comment."""

_WHOLE_STATEMENT = re.compile(
    rb"\s* (?: (?P<COMMIT>COMMIT) | (?P<ROLLBACK>ROLLBACK) | (?P<NONE>RELEASE\s+SAVEPOINT\s+[\w`\"]+) ) [\s;]*", _FLAGS
)
_COMMITTING = re.compile(
    _PREFIX
    + rb"""(?: COMMIT | BEGIN | START | STOP | XA\s+END | EXECUTE | LOCK | UNLOCK
             | (?:CREATE|DROP) (?!\s+(?:OR\s+REPLACE\s+)?TEMPORARY\b) | ALTER | RENAME | TRUNCATE | GRANT | REVOKE
             | ANALYZE | CHECK | OPTIMIZE | REPAIR | FLUSH | RESET | CHANGE | BACKUP | INSTALL | UNINSTALL
             | (?:CACHE|LOAD)\s+INDEX | SET\s+(?:PASSWORD|DEFAULT\s+ROLE)
             | SET\b[^;]*?\bAUTOCOMMIT (?!\s*=\s*(?:0|OFF)\b)
           )\b""",
    _FLAGS,
)
"""The statements with an explicit or implicit commit in MySQL and MariaDB. ``EXECUTE`` may run any of them."""
_SEMICOLON_OR_TEXT = re.compile(
    rb"""; | '[^'\\]*(?:\\.[^'\\]*)*' | "[^"\\]*(?:\\.[^"\\]*)*" | `[^`]*` | %b""" % _COMMENT, _FLAGS
)


def effect_of(sql: str | bytes) -> Effect:
    """Classify one statement, or several that are separated by semicolons."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    if whole := _WHOLE_STATEMENT.fullmatch(text):
        assert whole.lastgroup is not None
        return Effect[whole.lastgroup]
    starts = [0]
    if b";" in text:
        starts += [token.end() for token in _SEMICOLON_OR_TEXT.finditer(text) if token[0] == b";"]
    for start in starts:
        if _COMMITTING.match(text, start):
            return Effect.MAY_COMMIT
    return Effect.UNKNOWN
