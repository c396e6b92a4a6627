"""Finds out whether the events that were recorded in a transaction were committed."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Hashable

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.core.ordering import OutgoingEvent
from zzol_relay.database.outbox import OutboxWriter, last_result

__all__ = ["RecordedEvents", "SessionEvents", "events_of"]

_UNITS = "zzol_relay"


@dataclasses.dataclass(slots=True)
class RecordedEvents:
    """The events that were recorded on a connection since its transaction began.

    A savepoint may have been rolled back in SQL. Or the server rolled back everything after a deadlock, and the
    application caught the error. Neither the Session nor the connection knows about that. So ``present`` looks in the
    database right before the commit, unless recording was the last thing that happened on the connection.
    """

    writer: OutboxWriter
    events: list[OutgoingEvent] = dataclasses.field(default_factory=list)
    _last_result: object | None = None

    def add(self, connection: Connection, record: Callable[[], list[OutgoingEvent]]) -> list[OutgoingEvent]:
        """Call ``record``, which writes events to the database and returns them."""
        undisturbed = not self.events or self._nothing_happened(connection)
        recorded = record()
        self.events += recorded
        self._last_result = last_result(connection) if undisturbed else None
        return recorded

    def present(self, connection: Connection) -> list[OutgoingEvent]:
        """Those events whose rows still exist. The others were rolled back."""
        if not self.events or not connection.in_transaction():
            return []
        if self._nothing_happened(connection):
            return self.events
        present = self.writer.present(connection, [row.id for row in self.events])
        return [row for row in self.events if row.event_id in present]

    def _nothing_happened(self, connection: Connection) -> bool:
        # None proves nothing: it is also what a failed statement leaves behind.
        return self._last_result is not None and last_result(connection) is self._last_result


class SessionEvents:
    """The events that one relay recorded in a Session. One object serves all transactions of the Session.

    ``on_commit(events, outer)`` is called after the commit, when the connection is back in its pool. ``outer`` is true
    if the Session has joined an outer transaction, which is still open.
    """

    def __init__(self, writer: OutboxWriter, on_commit: Callable[[list[OutgoingEvent], bool], None]) -> None:
        self._writer = writer
        self._on_commit = on_commit
        self._connection: Connection | None = None
        self._committed = False
        self._listens = False
        self._recorded = RecordedEvents(writer)

    def add(self, connection: Connection, record: Callable[[], list[OutgoingEvent]]) -> list[OutgoingEvent]:
        """See ``RecordedEvents.add``."""
        self._connection = connection
        return self._recorded.add(connection, record)

    def before_commit(self, session: Session) -> None:
        if self._connection is None:
            return
        if session.in_nested_transaction() or len(session.dispatch.before_commit) > 1:
            # More may happen before the commit, and this may be the last call: the application's listeners run after
            # ours, and a commit with an open savepoint looks like the end of that savepoint.
            self._check_at_commit(self._connection)
        if not session.in_nested_transaction():
            # Flush first, so that only the commit follows.
            session.flush()
            self._check(self._connection)

    def _check_at_commit(self, connection: Connection) -> None:
        if not self._listens:
            self._listens = True
            event.listen(connection, "commit", self._check)

    def _check(self, connection: Connection) -> None:
        self._recorded.events = self._recorded.present(connection)

    def after_commit(self) -> None:
        self._committed = True

    def after_end(self) -> None:
        """Called after a commit or a rollback."""
        events, connection, committed = self._recorded.events, self._connection, self._committed
        self._recorded, self._connection, self._committed = RecordedEvents(self._writer), None, False
        if self._listens:
            self._listens = False
            event.remove(connection, "commit", self._check)
        if committed and events and connection is not None:
            self._on_commit(events, connection.in_transaction())


def events_of(session: Session, relay: Hashable, make: Callable[[], SessionEvents]) -> SessionEvents:
    """The events that ``relay`` records in a Session. ``make`` is called the first time."""
    units: dict[Hashable, SessionEvents] = session.info.setdefault(_UNITS, {})
    if relay not in units:
        units[relay] = make()
    return units[relay]


# These listen to all Sessions, because it costs 150 µs to add listeners to a Session of its own. Sessions without
# events pay less than 1 µs. They are added on import, because a Session that is committing allows no new listeners.
# SQLAlchemy also calls the first two when a savepoint ends.


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    if _UNITS in session.info:
        for unit in tuple(session.info[_UNITS].values()):
            unit.before_commit(session)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if _UNITS in session.info and not session.in_nested_transaction():
        for unit in tuple(session.info[_UNITS].values()):
            unit.after_commit()


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    if _UNITS in session.info and transaction.parent is None:
        for unit in tuple(session.info[_UNITS].values()):
            unit.after_end()
