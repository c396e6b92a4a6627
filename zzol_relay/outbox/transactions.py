"""Writes the last events of a transaction before its commit, and finds out which of its events were committed."""

from __future__ import annotations

import dataclasses
import functools
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Connection, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.core.delivery.ordering import OutgoingEvent
from zzol_relay.database.outbox.waiting_events import WaitingEvents
from zzol_relay.database.outbox.writer import OutboxWriter
from zzol_relay.database.servers.last_command import last_command

__all__ = ["OpenTransaction", "events_of", "savepoint"]

_KEY = "zzol_relay"


@dataclasses.dataclass(slots=True)
class OpenTransaction:
    """The events that one relay recorded on a connection since its transaction began.

    A savepoint may have been rolled back in SQL. Or the server rolled back everything after a deadlock, and the
    application caught the error. Neither the Session nor the connection knows about that. So ``finish`` looks in the
    database right before the commit, unless recording was the last thing that happened on the connection.

    ``will_publish()`` tells whether this process is going to publish new events. If not, the poller may have them at
    once. ``on_commit(events, outer)`` is called after the commit, when the connection is back in its pool. ``outer`` is
    true if a Session has joined an outer transaction, which is still open. ``outbox`` is the name of the table.
    """

    connection: Connection
    outbox: str
    writer: OutboxWriter
    waiting: WaitingEvents
    will_publish: Callable[[], bool]
    on_commit: Callable[[list[OutgoingEvent], bool], None]
    events: list[OutgoingEvent] = dataclasses.field(default_factory=list)
    committed: bool = False
    _at_commit: dict[uuid.UUID, tuple[int, OutgoingEvent]] = dataclasses.field(default_factory=dict)
    """The events that wait for the commit, each with the id of its row in ``waiting``."""
    _listener: Callable[[Connection], None] | None = None
    _last_command: object | None = None

    def insert(self, events: list[OutgoingEvent]) -> None:
        """Write these events to the outbox. Their channels stay locked until the commit."""
        leased = self.will_publish()
        # Two transactions that lock channels in different orders could deadlock, so lock them in sorted order. The sort
        # keeps the order of events within a channel.
        for row in sorted(events, key=lambda row: row.event.channel):
            self.writer.insert(self.connection, row, leased=leased)

    def add(self, events: list[OutgoingEvent], write: Callable[[], None]) -> None:
        """Call ``write``, which writes these events to the database."""
        undisturbed = not self.events or self._nothing_happened()
        write()
        self.events += events
        self._last_command = last_command(self.connection) if undisturbed else None

    def add_at_commit(self, row: OutgoingEvent) -> None:
        """Leave it to ``finish`` to write this event to the outbox."""
        row_id = self.waiting.add(self.connection, row)
        # If we know this id, its earlier event was rolled back. The new one must not take that place in the order.
        self._at_commit.pop(row.event_id, None)
        self._at_commit[row.event_id] = (row_id, row)

    def finish(self) -> None:
        """Call it right before the commit. If it raises, you must roll back."""
        if self._at_commit and self.connection.in_transaction():
            self._write_waiting()
        self._check()

    def _write_waiting(self) -> None:
        at_commit = self._at_commit
        self._at_commit = {}
        row_ids = {event_id: row_id for event_id, (row_id, _) in at_commit.items()}
        taken = self.waiting.take(self.connection, row_ids)
        rows = [row for _, row in at_commit.values() if row.event_id in taken]
        self.add(rows, functools.partial(self.insert, rows))

    def _check(self) -> None:
        """Keep those events whose rows still exist. The others were rolled back."""
        if not self.connection.in_transaction():
            self.events = []
        elif self.events and not self._nothing_happened():
            present = self.writer.present(self.connection, [row.id for row in self.events])
            self.events = [row for row in self.events if row.event_id in present]

    def _nothing_happened(self) -> bool:
        return self._last_command is not None and last_command(self.connection) is self._last_command

    def finish_last(self, session: Session) -> None:
        """Call ``finish`` when the connection commits: after the Session's last flush, and after all its listeners."""
        if self._listener is None:
            self._listener = functools.partial(_before_connection_commits, events_of(session).values())
            event.listen(self.connection, "commit", self._listener)

    def before_commit(self, session: Session) -> None:
        if session.in_nested_transaction() or len(session.dispatch.before_commit) > 1:
            # More may happen before the commit, and this may be the last call: the application's listeners run after
            # ours, and a commit with an open savepoint looks like the end of that savepoint.
            self.finish_last(session)
        if not session.in_nested_transaction():
            # Flush first, so that only the commit follows.
            session.flush()
            self._check()

    def after_end(self) -> None:
        """Called after the commit or rollback of a Session."""
        if self._listener is not None:
            event.remove(self.connection, "commit", self._listener)
        if not self.committed:
            return
        is_in_outer_transaction = self.connection.in_transaction()
        if is_in_outer_transaction and self._at_commit:
            # The connection has not committed, and we will not be there when it does.
            with savepoint(self.connection):
                self.finish()
        if self.events:
            self.on_commit(self.events, is_in_outer_transaction)


def events_of(session: Session) -> dict[object, OpenTransaction]:
    """By relay, the events of the Session's current transaction."""
    by_relay: dict[object, OpenTransaction] = session.info.setdefault(_KEY, {})
    return by_relay


@contextmanager
def savepoint(connection: Connection) -> Iterator[None]:
    """If the block raises, undo what it wrote, but keep the rest of the transaction."""
    connection.exec_driver_sql("SAVEPOINT zzol_record")
    try:
        yield
    except Exception:
        # After a deadlock the savepoint is gone. The caller needs the error of the deadlock, not this one.
        with suppress(SQLAlchemyError):
            connection.exec_driver_sql("ROLLBACK TO SAVEPOINT zzol_record")
        raise


def _before_connection_commits(of_all_relays: Iterable[OpenTransaction], connection: Connection) -> None:
    try:
        # Relays that share a transaction lock their channels in a fixed order too.
        for recorded in sorted(of_all_relays, key=lambda recorded: recorded.outbox):
            if recorded.connection is connection:
                recorded.finish()
    except BaseException:
        # After a commit that raised, SQLAlchemy sends no ROLLBACK. The pool's next user would commit these changes.
        with suppress(Exception):
            connection.connection.rollback()
        raise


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
