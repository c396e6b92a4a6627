"""Warns once per event type if ``record()`` comes after a Session's last commit, so that closing it drops the event.

A failed request also closes its Session without a rollback, and frameworks have handled its exception by then. So the
warning needs all of these: the Session has committed before, its last transaction has written only events, and nobody
has asked for a commit or a rollback. Only transactions that follow a commit pay for tracking their statements.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterable
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.base.database.sqlalchemy_private import session_binds
from zzol_relay.base.log import get_logger
from zzol_relay.outbox.writes import WriteTracker, Written

_log = get_logger("zzol_relay.recorder")

_STATE = "_zzol_relay_after_commit"
"""An attribute of a Session that has committed. The application would see a key in ``Session.info``."""

_MAX_WARNED_TYPES = 1000
"""Further types get no warning. An application may build its types from data."""

CANCELLATION = "cancel()"
"""Stands for the type of a cancelled event, which is not known."""

_warned_types: set[str] = set()


@dataclasses.dataclass(eq=False)
class _LaterTransaction:
    """A transaction that follows a commit of its Session."""

    trackers: dict[Connection, WriteTracker] = dataclasses.field(default_factory=dict)
    types: dict[SessionTransaction | None, set[str]] = dataclasses.field(default_factory=dict)
    """The recorded event types, by the innermost savepoint that was open."""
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


def track_types(session: Session, types: Iterable[str]) -> None:
    """Track the types of the events that the Session has recorded, so that the warning can name them."""
    state = _state_of(session)
    if state is not None:
        state.types.setdefault(session.get_nested_transaction(), set()).update(types)


def _warn(event_type: str) -> None:
    if event_type in _warned_types or len(_warned_types) >= _MAX_WARNED_TYPES:
        return
    _warned_types.add(event_type)
    _log.warning(
        "a Session was closed with events that it had recorded after its last commit, so they are not sent;"
        " call record() before session.commit(). If the request has failed, as with abort(400), this is harmless",
        extra={"event_type": event_type},
    )


def _state_of(session: Session) -> _LaterTransaction | None:
    return vars(session).get(_STATE)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if _state_of(session) is None and not session.in_nested_transaction():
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


@event.listens_for(Session, "after_rollback")
def _after_rollback(session: Session) -> None:
    state = _state_of(session)
    if state is not None:
        state.types.pop(session.get_nested_transaction(), None)


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    state = _state_of(session)
    if state is None:
        return
    if transaction.parent is not None:
        if transaction in state.types:
            # The events of a released savepoint now belong to the transaction around it.
            track_types(session, state.types.pop(transaction))
        return
    vars(session)[_STATE] = _LaterTransaction()
    for connection in state.trackers:
        if not connection.closed:
            event.remove(connection, "before_cursor_execute", state.before_statement)
    if state.has_lost_only_events() and sys.exception() is None:
        for event_type in sorted(state.types.get(None, ())):
            _warn(event_type)
    # Break the reference cycle through the connection's listener.
    state.trackers.clear()
