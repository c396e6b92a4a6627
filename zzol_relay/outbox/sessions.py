"""Follows each Session's transaction to its end, and tells its ``OpenTransaction`` whether it has committed.

All our listeners of Sessions are in this file. They also drive two checks for mistakes of the application:
``routed_sessions`` and ``missing_commit``.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Iterable

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.outbox.missing_commit import MissingCommitCheck
from zzol_relay.outbox.routed_sessions import RoutingCheck
from zzol_relay.outbox.transactions import OpenTransaction, finish_at_commit

_TRACKER = "_zzol_relay_tracker"
"""An attribute of a Session. The application would see a key in ``Session.info``."""


@dataclasses.dataclass(slots=True)
class _Scope:
    """What the rollback of one savepoint, or of the transaction, discards."""

    event_types: set[str] = dataclasses.field(default_factory=set)
    callbacks: list[Callable[[bool], None]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(slots=True)
class _Tracker:
    """One transaction of a Session."""

    transactions: list[OpenTransaction] = dataclasses.field(default_factory=list)
    """One for each relay that has recorded."""
    event_ids: set[uuid.UUID] = dataclasses.field(default_factory=set)
    scopes: dict[SessionTransaction | None, _Scope] = dataclasses.field(default_factory=dict)
    """By savepoint. None stands for the transaction itself."""
    committed: bool = False
    has_late_check: bool = False
    """Whether the events are checked after the application's listeners, and not by ours."""
    routing: RoutingCheck | None = None
    """Only if the Session has a ``get_bind`` of its own."""
    missing_commit: MissingCommitCheck | None = None
    """Only if the Session has committed before."""


def follow(session: Session, recorded: OpenTransaction) -> None:
    """Notify ``recorded`` when the Session commits or rolls back. Idempotent."""
    tracker = _tracker_of(session)
    if tracker.missing_commit:
        tracker.missing_commit.track_unflushed_changes(session)
    if recorded not in tracker.transactions:
        tracker.transactions.append(recorded)
        recorded.users += 1
        if _has_other_listeners(session):
            # One of the application's listeners may be recording. Then ours has run already, and has found nothing.
            _check_late(tracker)


def track_events(session: Session, event_ids: Iterable[uuid.UUID], event_types: Iterable[str]) -> None:
    """Track the events that this Session has recorded."""
    _tracker_of(session).event_ids.update(event_ids)
    _current_scope(session).event_types.update(event_types)


def track_earlier_writes(session: Session, connection: Connection) -> None:
    """The application has given this connection to the Session, and may have written on it before."""
    routing = _tracker_of(session).routing
    if routing and connection in routing.watched:
        routing.watched[connection].was_used_before = True


def call_at_end(session: Session, callback: Callable[[bool], None]) -> None:
    """Call ``callback(committed)`` when the Session commits or is closed. A rollback discards it."""
    _current_scope(session).callbacks.append(callback)


def has_work_at_end(session: Session) -> bool:
    """Whether the end of the Session's transaction has events, callbacks or routed connections to handle."""
    tracker = _tracker_of(session)
    return bool(tracker.transactions or tracker.scopes or tracker.routing)


def _tracker_of(session: Session) -> _Tracker:
    attributes = session.__dict__
    if _TRACKER not in attributes:
        attributes[_TRACKER] = _Tracker()
    tracker: _Tracker = attributes[_TRACKER]
    return tracker


def _current_scope(session: Session) -> _Scope:
    return _tracker_of(session).scopes.setdefault(session.get_nested_transaction(), _Scope())


def _has_other_listeners(session: Session) -> bool:
    return len(session.dispatch.before_commit) > 1


def _check_late(tracker: _Tracker) -> None:
    """Check the events when their connections commit: after all listeners, and after the Session's last flush."""
    tracker.has_late_check = True
    for recorded in tracker.transactions:
        finish_at_commit(recorded.connection)


# These listen to all Sessions, because it costs 150 µs to add listeners to a Session of its own. So transactions
# without events pay for them too, and ``tests/outbox/test_cost_without_events.py`` limits their function calls.
# ``import zzol_relay`` adds the listeners, because a Session that is committing allows no new ones, and the first
# ``Relay()`` may be made in the middle of a commit.
# SQLAlchemy also calls them when a savepoint begins or ends.


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    tracker = _tracker_of(session)
    is_routed = getattr(session.get_bind, "__func__", None) is not Session.get_bind
    # A two-phase commit saves all connections or none.
    if is_routed and not session.twophase:
        tracker.routing = tracker.routing or RoutingCheck()
        tracker.routing.watch(connection)
    if tracker.missing_commit:
        tracker.missing_commit.watch(session, connection)


@event.listens_for(Session, "after_attach", raw=True)
def _after_attach(session: Session, instance: object) -> None:
    tracker = _tracker_of(session)
    if tracker.missing_commit:
        tracker.missing_commit.is_ruled_out = True


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    tracker = _tracker_of(session)
    if not tracker.transactions:
        return
    if tracker.missing_commit and not session.in_nested_transaction():
        # The commit may fail, but the application has not forgotten it.
        tracker.missing_commit.is_ruled_out = True
    if _has_other_listeners(session):
        # They may run after ours. They expect the changes in session.new and session.dirty, so we must not flush.
        _check_late(tracker)
    elif session.in_nested_transaction():
        # This may be the last call: a commit with an open savepoint looks like the end of that savepoint.
        for recorded in tracker.transactions:
            finish_at_commit(recorded.connection)
    else:
        # Flush first, so that only the commit follows.
        session.flush()
        for recorded in tracker.transactions:
            recorded.check()


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        _tracker_of(session).committed = True


@event.listens_for(Session, "after_rollback")
def _after_rollback(session: Session) -> None:
    _tracker_of(session).scopes.pop(session.get_nested_transaction(), None)


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    tracker = _tracker_of(session)
    if transaction.parent is None:
        has_ever_committed = tracker.committed or tracker.missing_commit is not None
        session.__dict__[_TRACKER] = _Tracker(missing_commit=MissingCommitCheck() if has_ever_committed else None)
        _end(tracker)
    elif transaction in tracker.scopes:
        # A released savepoint now belongs to the transaction around it.
        released = tracker.scopes.pop(transaction)
        outer = _current_scope(session)
        outer.event_types |= released.event_types
        outer.callbacks += released.callbacks


def _end(tracker: _Tracker) -> None:
    scope = tracker.scopes.get(None) or _Scope()
    if tracker.routing:
        tracker.routing.end()
    if tracker.missing_commit:
        tracker.missing_commit.end(lost_types=() if tracker.committed else scope.event_types)
    for callback in scope.callbacks:
        callback(tracker.committed)
    for recorded in tracker.transactions:
        if tracker.committed and tracker.has_late_check and recorded.connection.in_transaction():
            # The Session has joined an outer transaction. Its connection has not committed, so nothing is checked.
            recorded.check()
        recorded.leave(committed=tracker.committed, own=tracker.event_ids)
