"""Track each Session's transaction, and tell its ``OpenTransaction`` whether it committed.

This module contains all of the relay's Session event listeners. They also drive two checks for application mistakes:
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
from zzol_relay.outbox.transactions import OpenTransaction, finish_all, finish_at_commit, rolling_back_on_error
from zzol_relay.outbox.writes import Written

_TRACKER = "_zzol_relay_tracker"
"""Name of the Session attribute that holds the tracker. A ``Session.info`` key would be visible to the application."""


@dataclasses.dataclass(slots=True)
class _Scope:
    """The state that is discarded when a savepoint or the whole transaction is rolled back."""

    event_types: set[str] = dataclasses.field(default_factory=set)
    callbacks: list[Callable[[bool], None]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(slots=True)
class _Tracker:
    """The relay's state for a Session's current transaction."""

    transactions: list[OpenTransaction] = dataclasses.field(default_factory=list)
    """One for each relay that has recorded events."""
    event_ids: set[uuid.UUID] = dataclasses.field(default_factory=set)
    scopes: dict[SessionTransaction | None, _Scope] = dataclasses.field(default_factory=dict)
    """The scope of each savepoint. The key None stands for the top-level transaction."""
    committed: bool = False
    has_late_check: bool = False
    """Whether writing and checking the events is postponed until the connection commits."""
    has_given_connection: bool = False
    """Whether the application supplied the connection, whose transaction may then outlast the Session's."""
    routing: RoutingCheck | None = None
    """Set only if the Session overrides ``get_bind``."""
    missing_commit: MissingCommitCheck | None = None
    """Set only if the Session has committed before."""


def follow(session: Session, recorded: OpenTransaction) -> None:
    """Notify ``recorded`` when the Session commits or rolls back. Idempotent."""
    tracker = _tracker_of(session)
    if tracker.missing_commit:
        tracker.missing_commit.track_unflushed_changes(session)
    if recorded not in tracker.transactions:
        tracker.transactions.append(recorded)
        recorded.users += 1
        # The caller may be an application's before_commit listener. If so, ours already ran and found no events.
        if tracker.has_given_connection or session.twophase or _has_other_listeners(session):
            _check_late(tracker)


def track_events(session: Session, event_ids: Iterable[uuid.UUID], event_types: Iterable[str]) -> None:
    """Track the events that this Session has recorded."""
    _tracker_of(session).event_ids.update(event_ids)
    _current_scope(session).event_types.update(event_types)


def track_unwritten_events(session: Session, connection: Connection) -> None:
    """Tell the checks that watch statements about recorded events, for which none may have been sent yet."""
    tracker = _tracker_of(session)
    if tracker.routing and connection in tracker.routing.watched:
        tracker.routing.watched[connection].written |= Written.EVENTS
    if tracker.missing_commit and connection in tracker.missing_commit.trackers:
        tracker.missing_commit.trackers[connection].written |= Written.EVENTS


def track_data(session: Session, connection: Connection) -> None:
    """Tell the routing check that the connection writes data, with statements that SQLAlchemy may not see."""
    routing = _tracker_of(session).routing
    if routing and connection in routing.watched:
        routing.watched[connection].written |= Written.DATA


def track_given_connection(session: Session, connection: Connection) -> None:
    """Note that the application supplied this connection to the Session, and may already have written on it."""
    tracker = _tracker_of(session)
    tracker.has_given_connection = True
    routing = tracker.routing
    if routing and connection in routing.watched:
        routing.watched[connection].was_used_before = True


def call_at_end(session: Session, callback: Callable[[bool], None]) -> None:
    """Call ``callback(committed)`` when the Session commits or is closed. A rollback discards the callback."""
    _current_scope(session).callbacks.append(callback)


def discard_callbacks(session: Session) -> None:
    """Discard the callbacks of ``call_at_end`` after a rollback that SQLAlchemy doesn't know about."""
    _tracker_of(session).scopes.clear()


def has_work_at_end(session: Session) -> bool:
    """Return whether there are events, callbacks or routed connections to handle when the transaction ends."""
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
    """Postpone the work until the connection commits, after the Session's before_commit listeners and last flush."""
    tracker.has_late_check = True
    for recorded in tracker.transactions:
        finish_at_commit(recorded.connection)


# These listeners are registered on the Session class, because registering them per instance costs 150 µs. That means
# they also run for transactions without events, so ``tests/outbox/test_cost_without_events.py`` limits how many
# function calls they make.
#
# They are registered by ``import zzol_relay``, because listeners can't be added while a Session is committing, and the
# first ``Relay()`` may be created during a commit.
#
# SQLAlchemy also calls them when a savepoint begins or ends.


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    tracker = _tracker_of(session)
    is_routed = getattr(session.get_bind, "__func__", None) is not Session.get_bind
    # A two-phase commit is atomic across connections, so it needs no routing check.
    if is_routed and not session.twophase:
        tracker.routing = tracker.routing or RoutingCheck(transaction)
        tracker.routing.watch(connection)
    if tracker.missing_commit:
        tracker.missing_commit.watch(session, connection)


@event.listens_for(Session, "after_attach", raw=True)
def _after_attach(session: Session, instance: object) -> None:
    tracker = _tracker_of(session)
    if tracker.missing_commit:
        tracker.missing_commit.is_suppressed = True


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    tracker = _tracker_of(session)
    if not tracker.transactions:
        return
    if tracker.missing_commit and not session.in_nested_transaction():
        # Even if the commit fails, the application didn't forget to call it.
        tracker.missing_commit.is_suppressed = True
    if tracker.has_late_check or _has_other_listeners(session):
        # Don't flush: other listeners may run after ours and expect to find the changes in session.new and
        # session.dirty.
        _check_late(tracker)
    elif session.in_nested_transaction() or session.dispatch.after_flush or session.dispatch.after_flush_postexec:
        # This listener may not run again: committing with an open savepoint looks the same as releasing the savepoint.
        # And a flush listener may cause another flush, which must not run while channels are locked.
        for recorded in tracker.transactions:
            finish_at_commit(recorded.connection)
    else:
        # Flush first, so that no statement runs between locking the channels and the commit.
        session.flush()
        for recorded in tracker.transactions:
            _finish(recorded)


def _finish(recorded: OpenTransaction) -> None:
    try:
        with rolling_back_on_error(recorded.connection):
            finish_all(recorded.connection)
    except BaseException as error:
        # SQLAlchemy doesn't know about this rollback, so a second commit() would appear to succeed.
        recorded.unwritten.fail(error)
        raise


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
        # If the Session joined an outer transaction, the connection's commit listener hasn't run the check.
        is_unchecked = tracker.committed and tracker.has_late_check and recorded.connection.in_transaction()
        if is_unchecked and not recorded.has_unread_rows():
            recorded.drop_rolled_back()
        recorded.leave(committed=tracker.committed, own=tracker.event_ids)
