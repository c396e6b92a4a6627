"""Warns once if ``record()`` comes after a Session's last commit, so that closing the Session drops the event.

A failed request also closes its Session without a rollback, and frameworks have handled its exception by then. So the
warning needs all of these: the Session has committed before, its last transaction has written only events, and nobody
has asked for a commit or a rollback. Only transactions that follow a commit pay for tracking their statements.
"""

from __future__ import annotations

import dataclasses
import sys
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.base.database.sqlalchemy_versions import session_binds
from zzol_relay.base.log import get_logger
from zzol_relay.outbox.writes import WriteTracker, Written

_log = get_logger("zzol_relay.recorder")

_STATE = "_zzol_relay_after_commit"
"""An attribute of a Session that has committed. The application would see a key in ``Session.info``."""

_has_warned = False


@dataclasses.dataclass(eq=False)
class _LaterTransaction:
    """A transaction that follows a commit of its Session."""

    trackers: dict[Connection, WriteTracker] = dataclasses.field(default_factory=dict)
    has_orm_changes: bool = False
    has_explicit_end: bool = False

    def before_statement(
        self, connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
    ) -> None:
        self.trackers[connection].track(statement, context)

    def has_lost_only_events(self) -> bool:
        # An outer transaction may still commit them.
        if self.has_orm_changes or self.has_explicit_end or any(each.in_transaction() for each in self.trackers):
            return False
        return {each.written for each in self.trackers.values() if each.written} == {Written.EVENTS}


def track_unflushed_changes(session: Session) -> None:
    """Track pending ORM changes when the Session records. Without autoflush, they have caused no statement yet."""
    state = _state_of(session)
    if state is not None and not state.has_orm_changes:
        state.has_orm_changes = bool(session.dirty or session.deleted)


def _state_of(session: Session) -> _LaterTransaction | None:
    return vars(session).get(_STATE)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if _state_of(session) is None and not _has_warned and not session.in_nested_transaction():
        vars(session)[_STATE] = _LaterTransaction()


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    state = _state_of(session)
    if state is None or connection in state.trackers:
        return
    # The application may commit a connection that it has given to the Session.
    if connection is not session.bind and connection not in session_binds(session).values():
        state.trackers[connection] = WriteTracker(connection)
        event.listen(connection, "before_cursor_execute", state.before_statement)


@event.listens_for(Session, "after_attach")
def _after_attach(session: Session, instance: object) -> None:
    state = _state_of(session)
    if state is not None:
        state.has_orm_changes = True


@event.listens_for(Session, "after_commit")
@event.listens_for(Session, "after_rollback")
def track_explicit_end(session: Session) -> None:
    """Track that the application has asked for a commit or rollback. Also call it before a commit, which may fail."""
    state = _state_of(session)
    if state is not None and not session.in_nested_transaction():
        state.has_explicit_end = True


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    global _has_warned
    state = _state_of(session)
    if state is None or transaction.parent is not None:
        return
    vars(session)[_STATE] = _LaterTransaction()
    for connection in state.trackers:
        if not connection.closed:
            event.remove(connection, "before_cursor_execute", state.before_statement)
    if state.has_lost_only_events() and sys.exception() is None and not _has_warned:
        _has_warned = True
        _log.warning(
            "a Session was closed with events that it had recorded after its last commit, so they are not sent;"
            " call record() before session.commit()"
        )
    # Break the reference cycle through the connection's listener.
    state.trackers.clear()
