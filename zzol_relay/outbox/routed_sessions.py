"""Reject a commit if its events and its application data were written on different connections.

A Session that overrides ``get_bind``, as Flask-SQLAlchemy's does, can use several connections. It commits them one at a
time, so the data can fail to commit after its event has been committed. We can't predict where such a Session will send
a row, so we watch its statements:

| The events' connection wrote | Another connection | The commit |
|---|---|---|
| anything | only read | proceeds |
| only events | wrote data | is rejected |
| events and data | wrote data | proceeds with a one-time warning, as the events may describe either write |

In the last case, the events are written first and committed last. A failure can then leave data without its events, but
never events without their data.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import SessionTransaction

from zzol_relay.base.database.sqlalchemy_private import is_committed_by
from zzol_relay.base.errors import RecordingError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.masking import mask_url
from zzol_relay.outbox.transactions import finish_all, rolling_back_on_error
from zzol_relay.outbox.writes import ANY_DATA, WriteTracker, Written

_log = get_logger("zzol_relay.recorder")

_warned: WeakSet[Engine] = WeakSet()


class RoutingCheck:
    """Watches the connections used by one Session transaction."""

    def __init__(self, transaction: SessionTransaction) -> None:
        self._transaction = transaction
        self.watched: dict[Connection, WriteTracker] = {}
        self._guarded: set[Connection] = set()

    def watch(self, connection: Connection) -> None:
        if connection in self.watched:
            return
        self.watched[connection] = WriteTracker(connection)
        event.listen(connection, "after_cursor_execute", self._after_statement)
        # Most transactions use one connection, so spare them the cost of a commit listener.
        if len(self.watched) > 1:
            for each in self.watched.keys() - self._guarded:
                # Connections commit in arbitrary order. Listen on all, so that the check precedes the first commit.
                event.listen(each, "commit", self._before_commit)
                self._guarded.add(each)

    def end(self) -> None:
        """Remove our listeners from the connections that outlive the transaction."""
        for connection in self.watched:
            if connection.closed:
                continue
            event.remove(connection, "after_cursor_execute", self._after_statement)
            if connection in self._guarded:
                event.remove(connection, "commit", self._before_commit)
        self.watched.clear()
        self._guarded.clear()

    def _after_statement(
        self, connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
    ) -> None:
        self.watched[connection].track(statement, context)

    def _before_commit(self, connection: Connection) -> None:
        with rolling_back_on_error(connection):
            with_events = [each.connection for each in self.watched.values() if Written.EVENTS in each.written]
            for each in with_events:
                self._check(self.watched[each])
            if self._transaction.is_active:
                # The application is committing this one connection, and not the Session.
                return
            for each in with_events:
                if self._is_yet_to_commit(each):
                    finish_all(each)
            if connection in with_events:
                for other in self.watched.values():
                    has_only_data = other.written & ANY_DATA and other.connection not in with_events
                    if has_only_data and self._is_yet_to_commit(other.connection):
                        _commit_early(other.connection)

    def _is_yet_to_commit(self, connection: Connection) -> bool:
        return connection.in_transaction() and is_committed_by(self._transaction, connection)

    def _check(self, ours: WriteTracker) -> None:
        others = [each for each in self.watched.values() if each is not ours]
        writer = next((each for each in others if Written.DATA in each.written), None)
        if writer is not None and not ours.may_have_data:
            raise RecordingError(
                f"this Session has written your data on another connection ({_address(writer)}) than its events"
                f" ({_address(ours)}), so one could be saved without the other. Nothing was committed. Give the model"
                " the engine of the outbox (in Flask-SQLAlchemy, no __bind_key__), or use a Session with one engine"
            )
        if any(each.written & ANY_DATA for each in others) and ours.connection.engine not in _warned:
            _warned.add(ours.connection.engine)
            _log.warning(
                "a Session has written on several connections; its events are committed atomically only with the data"
                " on the outbox's connection",
                extra={"outbox": _address(ours)},
            )


def _commit_early(connection: Connection) -> None:
    """Commit through the driver, because the Session would fail on a ``Connection`` that had already committed."""
    driver_error = connection.dialect.loaded_dbapi.Error
    try:
        connection.connection.commit()
    except driver_error as error:
        connection.invalidate(error)
        raise DBAPIError.instance(None, None, error, driver_error, connection_invalidated=True) from error


def _address(watched: WriteTracker) -> str:
    return mask_url(str(watched.connection.engine.url))
