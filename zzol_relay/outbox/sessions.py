"""Detects the commit or rollback of a Session that has recorded events."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Iterable

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.outbox.missing_commit import track_explicit_end, track_unflushed_changes
from zzol_relay.outbox.transactions import OpenTransaction, finish_at_commit

_KEY = "zzol_relay"


@dataclasses.dataclass(slots=True)
class _SessionState:
    """What a Session has recorded since its transaction began: one ``OpenTransaction`` for each relay."""

    transactions: list[OpenTransaction] = dataclasses.field(default_factory=list)
    event_ids: set[uuid.UUID] = dataclasses.field(default_factory=set)
    committed: bool = False
    has_late_check: bool = False
    """Whether the events are checked after the application's listeners, and not by ours."""


def follow(session: Session, recorded: OpenTransaction) -> None:
    """Notify ``recorded`` when the Session commits or rolls back. Idempotent."""
    track_unflushed_changes(session)
    transactions = session.info.setdefault(_KEY, _SessionState()).transactions
    if recorded not in transactions:
        transactions.append(recorded)
        recorded.users += 1
        if _has_other_listeners(session):
            # One of the application's listeners may be recording. Then ours has run already, and has found nothing.
            _check_late(session)


def track_events(session: Session, event_ids: Iterable[uuid.UUID]) -> None:
    """Track the events that this Session has recorded. Call ``follow`` first."""
    session.info[_KEY].event_ids.update(event_ids)


def _has_other_listeners(session: Session) -> bool:
    return len(session.dispatch.before_commit) > 1


def _check_late(session: Session) -> None:
    """Check the events when their connections commit: after all listeners, and after the Session's last flush."""
    state: _SessionState = session.info[_KEY]
    state.has_late_check = True
    for recorded in state.transactions:
        finish_at_commit(recorded.connection)


# These listen to all Sessions, because it costs 150 µs to add listeners to a Session of its own. Sessions without
# events pay less than 1 µs for this file's listeners. Those of ``missing_commit.py`` cost them about 130 µs in each
# transaction after their first commit. ``import zzol_relay`` adds the listeners, because a Session that is committing
# allows no new ones, and the first ``Relay()`` may be made in the middle of a commit.
# SQLAlchemy also calls the first two when a savepoint ends.


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    if _KEY not in session.info:
        return
    track_explicit_end(session)
    transactions: list[OpenTransaction] = session.info[_KEY].transactions
    if _has_other_listeners(session):
        # They may run after ours. They expect the changes in session.new and session.dirty, so we must not flush.
        _check_late(session)
    elif session.in_nested_transaction():
        # This may be the last call: a commit with an open savepoint looks like the end of that savepoint.
        for recorded in transactions:
            finish_at_commit(recorded.connection)
    else:
        # Flush first, so that only the commit follows.
        session.flush()
        for recorded in transactions:
            recorded.check()


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if _KEY in session.info and not session.in_nested_transaction():
        session.info[_KEY].committed = True


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    if _KEY in session.info and transaction.parent is None:
        ended: _SessionState = session.info.pop(_KEY)
        for recorded in ended.transactions:
            if ended.committed and ended.has_late_check and recorded.connection.in_transaction():
                # The Session has joined an outer transaction. Its connection has not committed, so nothing is checked.
                recorded.check()
            recorded.leave(committed=ended.committed, own=ended.event_ids)
