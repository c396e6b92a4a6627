"""Infer from a connection's statements whether its transaction has written events, other data, or both."""

from __future__ import annotations

import dataclasses
import enum
import re
from typing import Any

from sqlalchemy import Connection

from zzol_relay.outbox.transactions import is_recording

_FIRST_WORD = re.compile(r"(?:[\s(]|/\*.*?\*/|(?:--|#)[^\n]*\n|SET STATEMENT .*? FOR )*+(\w*)", re.DOTALL)
_READING = frozenset({"SELECT", "SHOW", "SET", "DO", "USE", "EXPLAIN", "DESCRIBE", "PRAGMA", "BEGIN", "RELEASE"})
_WRITING = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE"})


class Written(enum.Flag):
    NOTHING = 0
    EVENTS = enum.auto()
    DATA = enum.auto()
    PERHAPS_DATA = enum.auto()
    """A statement such as CALL may have written data. This never causes a commit to be rejected."""


ANY_DATA = Written.DATA | Written.PERHAPS_DATA


@dataclasses.dataclass(slots=True)
class WriteTracker:
    """Tracks what a connection has written in a Session's transaction, allowing for savepoint rollbacks."""

    connection: Connection
    written: Written = Written.NOTHING
    savepoints: dict[str, Written] = dataclasses.field(default_factory=dict)
    was_used_before: bool = False

    @property
    def may_have_data(self) -> bool:
        return self.was_used_before or bool(self.written & ANY_DATA)

    def track(self, statement: object, context: Any) -> None:
        if not isinstance(statement, str) or context is None:
            # Drivers also accept bytes and their own statement objects, which we can't classify.
            self.written |= Written.PERHAPS_DATA
            return
        first_word = _first_word(statement)
        if first_word == "SAVEPOINT":
            self.savepoints[statement.split()[-1]] = self.written
        elif first_word == "ROLLBACK":
            self.written = self.savepoints.get(statement.split()[-1], self.written)
        elif first_word not in _READING:
            self.written |= self._written_by(first_word, context)

    def _written_by(self, first_word: str, context: Any) -> Written:
        if is_recording(self.connection):
            return Written.EVENTS
        if first_word in _WRITING or context.is_crud:
            return Written.DATA
        # A SELECT may begin with WITH, so the first word isn't conclusive.
        is_query = context.compiled is not None and context.compiled.statement.is_select
        return Written.NOTHING if is_query else Written.PERHAPS_DATA


def _first_word(statement: str) -> str:
    found = _FIRST_WORD.match(statement)
    assert found is not None
    return found[1].upper()
