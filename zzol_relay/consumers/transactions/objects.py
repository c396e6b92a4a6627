"""Reset the ORM objects that a failed attempt has changed, because the application may keep them for the next one.

SQLAlchemy's rollback would do that, but it knows neither our savepoint nor the objects that we detach after each
handler. Unlike a rollback, we leave unchanged objects loaded, so the application can still read them once they are
detached.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState, Session, SessionTransaction, make_transient, make_transient_to_detached

from zzol_relay.base.database.sqlalchemy_private import expire_detached, flushed_states


class ChangedObjects:
    """The objects that the handlers of one transaction have changed."""

    def __init__(self, session: Session, transaction: SessionTransaction) -> None:
        self._session = session
        self._flushed = flushed_states(transaction)
        self._earlier_inserts: list[Any] = []
        self._earlier_deletes: list[Any] = []
        self._earlier_keys: dict[InstanceState[Any], Any] = {}

    def keep(self) -> None:
        """Note that the changes so far belong to handlers that have succeeded."""
        self._earlier_inserts = self._flushed.inserted.keyrefs()
        self._earlier_deletes = self._flushed.deleted.keyrefs()
        if self._flushed.old_keys.keyrefs():
            self._earlier_keys = {state: state.key for state in self._flushed.old_keys}

    def undo_handler(self) -> None:
        """Reset the objects that the failed handler has changed, and detach all objects."""
        flushed = self._flushed
        changed = set()
        for instance in self._session.identity_map.values():
            state = inspect(instance)
            # is_modified() misses what a backref has queued for a collection that isn't loaded.
            has_queued_change = any(key not in state.dict for key in state.committed_state)
            if state in flushed.updated or has_queued_change or self._session.is_modified(instance):
                changed.add(state)
        inserted = set(flushed.inserted) - {reference() for reference in self._earlier_inserts}
        deleted = set(flushed.deleted) - {reference() for reference in self._earlier_deletes}
        self._session.expunge_all()
        for state in changed & set(flushed.old_keys):
            first_key, _ = flushed.old_keys[state]
            state.key = self._earlier_keys.get(state, first_key)
        for state in inserted | deleted:
            instance = state.obj()
            if instance is None or state.session not in (None, self._session):
                continue
            make_transient(instance)
            if state not in inserted:
                make_transient_to_detached(instance)
        _expire((changed | deleted) - inserted)

    def undo_transaction(self) -> None:
        """Expire the objects that earlier handlers have updated. Call this after the transaction has rolled back."""
        _expire(set(self._flushed.updated))


def _expire(states: set[InstanceState[Any]]) -> None:
    for state in states:
        if state.detached:
            expire_detached(state)
