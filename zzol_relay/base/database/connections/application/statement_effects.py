"""Tell from a statement's text what it can do to the open transaction.

The statements that commit follow "Statements That Cause an Implicit Commit" in the manuals of MySQL and MariaDB.
"""

from __future__ import annotations

import enum
import itertools
import re
from collections.abc import Iterable, Iterator


class Effect(enum.Enum):
    NONE = enum.auto()
    """The statement neither commits nor undoes anything, even if it fails."""
    UNKNOWN = enum.auto()
    """Only the server knows. Any ordinary statement can end in a deadlock, which rolls the transaction back."""
    ROLLBACK = enum.auto()
    COMMIT = enum.auto()
    MAY_COMMIT = enum.auto()
    """The statement is of a kind that commits, such as DDL, but the transaction may also go on."""


KEEPALIVE = "DO 'keepalive'"
"""Has no effect, so that another thread can send it without touching the transaction's pending events."""

_FLAGS = re.IGNORECASE | re.DOTALL | re.VERBOSE
_COMMENT = r"/\*(?!M?!).*?\*/ | --(?!\S)[^\n]* | \#[^\n]*"
# The server executes the content of a comment such as /*!50000 ... */, so only its delimiters are skipped.
_GAP = rf"(?> \s | /\*M?!\d* | \*/ | {_COMMENT} )"
_PREFIX = rf"{_GAP}*+ (?:SET {_GAP}++ STATEMENT \b .*? \b FOR {_GAP}++)?"
_COMMITTING = rf"""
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
"""
_POSSIBLY_COMMITTING = rf"EXECUTE | UNLOCK | XA {_GAP}++ END | BEGIN | SET \b [^;]*? \b AUTOCOMMIT (?! \s* = \s* 0)"
"""Whether these commit depends on the session's state, or on other statements that they run."""

_COMMITS = re.compile(rf"{_PREFIX} ({_COMMITTING}) \b".encode(), _FLAGS)
_MAY_COMMIT = re.compile(rf"{_PREFIX} (?:{_COMMITTING} | {_POSSIBLY_COMMITTING}) \b".encode(), _FLAGS)
# Tracing libraries may add a comment to the keepalive.
_WHOLE_STATEMENT = re.compile(
    rf"""\s*+ (?:
        (?P<COMMIT>COMMIT) | (?P<ROLLBACK>ROLLBACK)
      | (?P<NONE>RELEASE\s+SAVEPOINT\s+[\w`"]+ | {_GAP}*+ DO\s'keepalive' {_GAP}*+)
    ) [\s;]*""".encode(),
    _FLAGS,
)
_ROLLBACK_TO = re.compile(
    rf"""{_GAP}*+ ROLLBACK \s+ (?:WORK \s+)? TO \s+ (?:SAVEPOINT \s+)? (\w+ | `\w+`) (?:{_GAP} | ;)*+""".encode(),
    _FLAGS,
)
_ORDINARY = re.compile(rf"{_PREFIX} (?:SELECT|INSERT|UPDATE|DELETE|REPLACE|WITH) \b".encode(), _FLAGS)
_NEVER_COMMITS = re.compile(
    rf"(?> [\s(] | {_COMMENT} )*+ (?:SELECT|INSERT|UPDATE|DELETE|REPLACE|WITH|SHOW|GET|DO) \b".encode(), _FLAGS
)
_SET_VARIABLE = re.compile(rf"{_GAP}*+ SET \s+ (?: @(?!@) | SESSION \s+ \w+_TIMEOUT \b)".encode(), _FLAGS)
_MAY_HIDE_COMMIT = re.compile(rb"AUTOCOMMIT | (?<![@\w]) (?:PASSWORD|ROLE|CALL|EXECUTE) \b | /\*M?!", _FLAGS)
_MAY_SET_LEVEL = re.compile(rb"ISOLATION | AUTOCOMMIT | \b (?:CALL|EXECUTE) \b", _FLAGS)
"""A procedure or a prepared statement can set the level too."""
_MAY_SET_IDLE_TIMEOUT = re.compile(rb"\b (?:WAIT_TIMEOUT | IDLE_\w+_TIMEOUT | CALL | EXECUTE) \b", _FLAGS)
_MAY_UNDO_PART = re.compile(rb"\b (?:ROLLBACK|CALL|EXECUTE) \b", _FLAGS)
_USE = re.compile(rf"{_PREFIX} USE \b".encode(), _FLAGS)
_ONLY_IN_TRANSACTION = re.compile(rf"{_GAP}*+ (?:SAVEPOINT|RELEASE|ROLLBACK) \b".encode(), _FLAGS)
_STATE_IN_QUERY = re.compile(rb"\b GET_LOCK \b | := | \b INTO \s* @", _FLAGS)
_RUNS_OTHER_STATEMENTS = re.compile(rb"\b (?:CALL|EXECUTE) \b", _FLAGS)
# Before Python 3.11.5, a possessive group keeps a failed branch's progress, so the last branch fails without any.
_UP_TO_SEMICOLON = re.compile(
    rf"""(?: [^;'"`/\#-]++ | '[^'\\]*+(?:\\.[^'\\]*+)*+' | "[^"\\]*+(?:\\.[^"\\]*+)*+" | `[^`]*+` | {_COMMENT}
      | - | /(?!\*(?!M?!)) | (?!) )*+""".encode(),
    _FLAGS,
)
"""Also stops at an unclosed string or comment. One match spans a whole statement, however many strings it has."""


def committing_keyword(sql: str) -> str | None:
    """Return the statement's first word if the statement is sure to commit on MySQL or MariaDB."""
    found = _COMMITS.match(sql.encode(errors="replace"))
    return re.split(rb"\W", found[1])[0].decode().upper() if found else None


def effect_of(sql: str | bytes) -> Effect:
    """Classify one statement, or several that are separated by semicolons."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    if whole := _WHOLE_STATEMENT.fullmatch(text):
        assert whole.lastgroup is not None
        return Effect[whole.lastgroup]
    for start, end in _statements(text):
        if _MAY_COMMIT.match(text, start, end):
            return Effect.MAY_COMMIT
    return Effect.UNKNOWN


def stays_in_transaction(sql: str | bytes) -> bool:
    """Return whether this is one statement that leaves savepoints alone, and ends the transaction only by failing."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    # Where a string with a backslash ends depends on the SQL mode, so any semicolon beside it may end a statement.
    if b";" in text and (b"\\" in text or may_have_several_results(text)):
        return False
    if _NEVER_COMMITS.match(text):
        return True
    # A SET STATEMENT prefix may seem to end at a later FOR, and a SET may have further assignments.
    is_known = _ORDINARY.match(text) or _SET_VARIABLE.match(text)
    return bool(is_known) and not _MAY_HIDE_COMMIT.search(text) and effect_of(text) is not Effect.MAY_COMMIT


def savepoint_to_undo(sql: str | bytes) -> str | None:
    """Return the savepoint's name if the text is just one ``ROLLBACK TO SAVEPOINT``, with an ordinary name."""
    found = _ROLLBACK_TO.fullmatch(sql.encode(errors="replace") if isinstance(sql, str) else sql)
    return found[1].decode() if found else None


def may_undo_part(sql: str | bytes) -> bool:
    """Return whether the command may roll back to a savepoint. One without SQL may run a prepared statement."""
    return not sql or _mentions(_MAY_UNDO_PART, sql)


def may_set_level(sql: str | bytes) -> bool:
    """Return whether one of the statements may change the session's isolation level or autocommit mode."""
    return _mentions(_MAY_SET_LEVEL, sql)


def may_set_idle_timeout(sql: str | bytes) -> bool:
    """Return whether one of the statements may change how long the server lets the session idle."""
    return _mentions(_MAY_SET_IDLE_TIMEOUT, sql)


def selects_database(sql: str | bytes) -> bool:
    """Return whether one of the statements is ``USE``."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    if b";" not in text:
        return _USE.match(text) is not None
    return any(_USE.match(text, start, end) for start, end in _statements(text))


def may_have_several_results(sql: str | bytes) -> bool:
    """Return whether the server may follow the first result with another one, or with an error."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    second = next(itertools.islice(_statement_starts(text), 1, None), None)
    if second is not None and text[second:].strip():
        return True
    return not _ORDINARY.match(text) and _RUNS_OTHER_STATEMENTS.search(text) is not None


def may_leave_session_state(sql: str | bytes) -> bool:
    """Return whether a new connection may lack something that this sets up, such as a lock or a temporary table."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    if _STATE_IN_QUERY.search(text):
        return True
    stateless = (_NEVER_COMMITS, _ONLY_IN_TRANSACTION)
    statements = filter(None, (text[start:end].strip(b"; \t\r\n") for start, end in _statements(text)))
    return not all(any(each.match(statement) for each in stateless) for statement in statements)


def _mentions(words: re.Pattern[bytes], sql: str | bytes) -> bool:
    """Search the text from its first statement that does more than read or write rows."""
    text = sql.encode(errors="replace") if isinstance(sql, str) else sql
    for start, end in _statements(text):
        if not _ORDINARY.match(text, start, end):
            return words.search(text, start) is not None
    return False


def _statements(text: bytes) -> Iterable[tuple[int, int]]:
    """Return each statement's start and end. A pattern that ran past the end would make a scan quadratic."""
    if b";" not in text:
        return [(0, len(text))]
    return itertools.pairwise(itertools.chain(_statement_starts(text), [len(text)]))


def _statement_starts(text: bytes) -> Iterator[int]:
    yield 0
    if b";" not in text:
        return
    start = 0
    while (statement := _UP_TO_SEMICOLON.match(text, start)) and statement.end() < len(text):
        start = statement.end() + 1
        if not text.startswith(b";", statement.end()):
            # With NO_BACKSLASH_ESCAPES, we have misread a string, so any semicolon may end a statement.
            yield from (each.end() for each in re.compile(rb";").finditer(text, start))
            return
        yield start
