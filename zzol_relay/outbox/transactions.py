"""Finds out whether the events that were recorded in a transaction were committed."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Hashable

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.core.ordering import OutgoingEvent
from zzol_relay.database.outbox.writer import OutboxWriter, last_result

__all__ = ["OpenTransaction", "events_of"]

_KEY = "zzol_relay"


@dataclasses.dataclass(slots=True)
class OpenTransaction:
    """The events that one relay recorded on a connection since its transaction began.

    A savepoint may have been rolled back in SQL. Or the server rolled back everything after a deadlock, and the
    application caught the error. Neither the Session nor the connection knows about that. So ``check`` looks in the
    database right before the commit, unless recording was the last thing that happened on the connection.

    ``on_commit(events, outer)`` is called after the commit, when the connection is back in its pool. ``outer`` is true
    if a Session has joined an outer transaction, which is still open.
    """

    connection: Connection
    writer: OutboxWriter
    on_commit: Callable[[list[OutgoingEvent], bool], None]
    events: list[OutgoingEvent] = dataclasses.field(default_factory=list)
    committed: bool = False
    _listens: bool = False
    _last_result: object | None = None

    def add(self, events: list[OutgoingEvent], write: Callable[[], None]) -> None:
        """Call ``write``, which writes these events to the database."""
        undisturbed = not self.events or self._nothing_happened()
        write()
        self.events += events
        self._last_result = last_result(self.connection) if undisturbed else None

    def check(self, connection: Connection) -> None:
        """Keep those events whose rows still exist. The others were rolled back."""
        if not connection.in_transaction():
            self.events = []
        elif self.events and not self._nothing_happened():
            present = self.writer.present(connection, [row.id for row in self.events])
            self.events = [row for row in self.events if row.event_id in present]

    def _nothing_happened(self) -> bool:
        # None proves nothing: it is also what a failed statement leaves behind.
        return self._last_result is not None and last_result(self.connection) is self._last_result

    def before_commit(self, session: Session) -> None:
        if not self._listens and (session.in_nested_transaction() or len(session.dispatch.before_commit) > 1):
            # More may happen before the commit, and this may be the last call: the application's listeners run after
            # ours, and a commit with an open savepoint looks like the end of that savepoint.
            self._listens = True
            event.listen(self.connection, "commit", self.check)
        if not session.in_nested_transaction():
            # Flush first, so that only the commit follows.
            session.flush()
            self.check(self.connection)

    def after_end(self) -> None:
        """Called after the commit or rollback of a Session."""
        if self._listens:
            event.remove(self.connection, "commit", self.check)
        if self.committed and self.events:
            self.on_commit(self.events, self.connection.in_transaction())


def events_of(session: Session) -> dict[Hashable, OpenTransaction]:
    """By relay, the events of the Session's current transaction."""
    by_relay: dict[Hashable, OpenTransaction] = session.info.setdefault(_KEY, {})
    return by_relay


# These listen to all Sessions, because it costs 150 µs to add listeners to a Session of its own. Sessions without
# events pay less than 1 µs. They are added on import, because a Session that is committing allows no new listeners.
# SQLAlchemy also calls the first two when a savepoint ends.


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    if _KEY in session.info:
        for recorded in tuple(session.info[_KEY].values()):
            recorded.before_commit(session)


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    if _KEY in session.info and not session.in_nested_transaction():
        for recorded in session.info[_KEY].values():
            recorded.committed = True


@event.listens_for(Session, "after_transaction_end")
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    if _KEY in session.info and transaction.parent is None:
        for recorded in session.info.pop(_KEY).values():
            recorded.after_end()
