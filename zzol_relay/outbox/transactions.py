"""Writes the last events of a transaction before its commit, and finds out which of its events were committed.

Events belong to the transaction of a connection, and not to a Session: several Sessions and a block of
``relay.begin`` can share one transaction, and its events have one order.
"""

from __future__ import annotations

import dataclasses
import functools
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta

from sqlalchemy import Connection, event
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.interrupted import discarding_if_interrupted
from zzol_relay.base.database.connections.last_command import last_command
from zzol_relay.base.errors import RelayError
from zzol_relay.base.interruptions import is_interruption
from zzol_relay.outbox.lock_waits import HeldChannels
from zzol_relay.outbox.loop_locks import LoopLocks
from zzol_relay.outbox.ordering import OutgoingEvent
from zzol_relay.outbox.repeated_ids import repeated_id
from zzol_relay.outbox.scheduled.sql.store import ScheduledStore
from zzol_relay.outbox.sql.waiting_events import WaitingEvents
from zzol_relay.outbox.sql.writer import OutboxWriter

_RECORDED = "zzol_relay_recorded"
_LISTENS = "zzol_relay_listens"
"""These two are attributes of a ``Connection``. Its ``info`` would outlive it, in the pool."""


@dataclasses.dataclass(slots=True, eq=False)
class OpenTransaction:
    """The events that one relay recorded on a connection since its transaction began.

    A savepoint may have been rolled back in SQL. Or the server rolled back everything after a deadlock, and the
    application caught the error. Neither the Session nor the connection knows about that. So ``finish`` looks in the
    database right before the commit, unless recording was the last thing that happened on the connection. The same read
    finds the ids of rows that have shared an INSERT. Any earlier, it would begin the application's snapshot.
    """

    connection: Connection
    outbox: str
    """The name of the table."""
    writer: OutboxWriter
    scheduled: ScheduledStore
    waiting: WaitingEvents
    """Stores the staged events, which get their outbox rows right before the commit."""
    loop_locks: LoopLocks
    held_channels: HeldChannels
    will_publish: Callable[[], bool]
    """Whether this process is going to publish new events. If not, the poller may have them at once."""
    on_commit: Callable[[list[OutgoingEvent], bool], None]
    """Called with the events after the commit, when the connection is back in its pool. The second argument is true if
    a Session has joined an outer transaction, which is still open."""
    discard: Callable[[], object]
    """Closes the connection, so that nobody uses it again."""
    events: list[OutgoingEvent] = dataclasses.field(default_factory=list)
    """The events that were written to the outbox. Until ``check``, some may have been rolled back."""
    users: int = 0
    """Counts the Sessions and blocks that have recorded here, and have yet to call ``leave``."""
    is_running_statements: bool = False
    """Whether the connection runs our statements now, and not the application's."""
    _staged: dict[uuid.UUID, tuple[int, OutgoingEvent]] = dataclasses.field(default_factory=dict)
    """The events that wait for the commit, each with the id of its row in ``waiting``."""
    _shared_inserts: list[Sequence[OutgoingEvent]] = dataclasses.field(default_factory=list)
    """Groups of events that were written by one INSERT. Until ``check``, only the first of each has its row's id."""
    _events_valid_at: object | None = None
    """While this is the connection's last command, all of ``events`` still have their rows."""
    _staged_valid_at: object | None = None
    """While this is the connection's last command, all of ``_staged`` still have their rows."""
    _locks_valid_at: object | None = None
    """While this is the connection's last command, the transaction still holds the locks of ``_locked_channels``."""
    _locked_channels: Collection[str] = ()
    """The channels of our last write."""

    @contextmanager
    def statements(self) -> Iterator[None]:
        """Run all our statements in this block, and nothing of the application."""
        was_running = self.is_running_statements
        try:
            with discarding_if_interrupted(self.discard):
                self.is_running_statements = True
                yield
        finally:
            self.is_running_statements = was_running

    def insert(self, events: list[OutgoingEvent]) -> None:
        """Write these events to the outbox. Their channels stay locked until the commit."""
        leased = self.will_publish()
        # Two transactions that lock channels in different orders could deadlock, so lock them in sorted order. The sort
        # keeps the order of events within a channel.
        in_order = sorted(events, key=lambda row: row.event.channel)
        with self.held_channels.acquiring(in_order) as channels:
            self.loop_locks.before_lock(channels)
            self._shared_inserts += self.writer.insert(self.connection, in_order, leased=leased)

    def add(self, events: list[OutgoingEvent], write: Callable[[], None]) -> None:
        """Call ``write``, which writes these events to the database."""
        undisturbed = not self.events or self._events_are_valid()
        write()
        self.events += events
        self._remember_locks(events)
        # Another task that shares the connection may have sent a ROLLBACK between the INSERTs of two events.
        may_be_interleaved = self.connection.dialect.is_async and len(self.events) > 1
        self._events_valid_at = self._locks_valid_at if undisturbed and not may_be_interleaved else None

    def schedule(self, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Write a scheduled event. Its channel stays locked until the commit, like that of any other event."""
        undisturbed = self._events_are_valid()
        if row.event.ordered and not self._holds_lock(row.event.channel):
            with self.held_channels.acquiring([row]) as channels:
                self.loop_locks.before_lock(channels)
                self.scheduled.lock_channel(self.connection, row.event.channel)
        self.scheduled.add(self.connection, row, at)
        self._remember_locks([row])
        may_be_interleaved = self.connection.dialect.is_async
        self._events_valid_at = self._locks_valid_at if undisturbed and not may_be_interleaved else None

    def _remember_locks(self, written: Sequence[OutgoingEvent]) -> None:
        self._locked_channels = {row.event.channel for row in written}
        self._locks_valid_at = last_command(self.connection)

    def _holds_lock(self, channel: str) -> bool:
        """Whether our last write has locked the channel. Any command since then may have rolled that back."""
        return channel in self._locked_channels and self._is_last_command(self._locks_valid_at)

    def add_at_commit(self, row: OutgoingEvent) -> None:
        """Leave it to ``finish`` to write this event to the outbox."""
        is_first = not self._staged
        # As in ``add``, another task may send a ROLLBACK between two of our statements.
        may_be_interleaved = self.connection.dialect.is_async and not is_first
        undisturbed = is_first or self._is_last_command(self._staged_valid_at)
        row_id = self.waiting.add(self.connection, row)
        self._staged_valid_at = last_command(self.connection) if undisturbed and not may_be_interleaved else None
        # If we know this id, its earlier event was rolled back. The new one must not take that position in the order.
        self._staged.pop(row.event_id, None)
        self._staged[row.event_id] = (row_id, row)

    def refuse_waiting(self, events: list[OutgoingEvent]) -> None:
        """Raise ``InvalidEventError`` now for an id that waits for the commit. Otherwise the commit would fail."""
        row_ids = [self._staged[row.event_id][0] for row in events if row.event_id in self._staged]
        if row_ids and (waiting := self.waiting.present(self.connection, row_ids)):
            raise repeated_id(waiting.pop(), "waits for the commit; an event is recorded once")

    def finish(self) -> None:
        """Write the staged events, and drop rolled-back ones, right before the commit. If it raises, roll back."""
        if self._staged and self.connection.in_transaction():
            with self.statements():
                self._write_waiting()
        self.check()

    def _write_waiting(self) -> None:
        at_commit = self._staged
        self._staged = {}
        row_ids = {event_id: row_id for event_id, (row_id, _) in at_commit.items()}
        if not self._is_last_command(self._staged_valid_at):
            # Read first, without locks. Deleting a row that was rolled back would lock its gap, and stop other inserts.
            present = self.waiting.present(self.connection, list(row_ids.values()))
            row_ids = {event_id: row_id for event_id, row_id in row_ids.items() if event_id in present}
        taken = self.waiting.take(self.connection, row_ids)
        rows = [row for _, row in at_commit.values() if row.event_id in taken]
        self.add(rows, functools.partial(self.insert, rows))

    def check(self) -> None:
        """Keep those events whose rows still exist, and give each its row's id. The others were rolled back."""
        if not self.connection.in_transaction():
            self.events = []
        elif self.events and (self._shared_inserts or not self._events_are_valid()):
            with self.statements():
                row_ids = self.writer.row_ids(self.connection, [row.event_id for row in self.events])
                self.events = self._still_written(row_ids)
            self._events_valid_at = last_command(self.connection)
        self._shared_inserts = []
        self.loop_locks.is_committing = not self._staged

    def _still_written(self, row_ids: dict[uuid.UUID, int]) -> list[OutgoingEvent]:
        """The events whose rows have not been rolled back.

        An event id alone proves nothing: after a rollback, any transaction may have recorded it again.
        """
        for first, *others in self._shared_inserts:
            # An INSERT is rolled back as a whole.
            if row_ids.get(first.event_id) == first.id:
                for row in others:
                    row.id = row_ids.get(row.event_id, 0)
        # SQLite also gives the id of a row that was rolled back to the next one. So the last event with an id counts.
        last = {row.event_id: row for row in self.events}
        return [row for row in self.events if last[row.event_id] is row and row_ids.get(row.event_id) == row.id]

    def _events_are_valid(self) -> bool:
        return self._is_last_command(self._events_valid_at)

    def _is_last_command(self, command: object | None) -> bool:
        return command is not None and last_command(self.connection) is command

    def leave(self, *, committed: bool, own: Collection[uuid.UUID] = ()) -> None:
        """A Session or a block has ended. ``own`` are the ids of the events that this Session has recorded."""
        self.users -= 1
        if self.connection.in_transaction():
            self._leave_outer_transaction(committed, own)
            return
        vars(self.connection).pop(_RECORDED, None)
        events = self.events
        self.events = []
        if committed and events:
            self.on_commit(events, False)

    def _leave_outer_transaction(self, committed: bool, own: Collection[uuid.UUID]) -> None:
        is_last_user = not self.users
        if committed and is_last_user and self._staged:
            # The outer transaction may be that of a test, which never commits.
            with self.statements(), savepoint(self.connection):
                self.finish()
        self.loop_locks.is_committing = False
        events = [row for row in self.events if row.event_id in own]
        if is_last_user:
            # Nobody will tell us whether the connection has committed, so they are left to the poller.
            self.events = []
        if committed and events:
            self.on_commit(events, True)


def recorded_on(connection: Connection) -> dict[object, OpenTransaction]:
    """By relay, the events of the connection's current transaction."""
    current = connection.get_transaction()
    attributes = vars(connection)
    if _RECORDED not in attributes or attributes[_RECORDED][0] is not current:
        attributes[_RECORDED] = (current, {})
    by_relay: dict[object, OpenTransaction] = attributes[_RECORDED][1]
    return by_relay


def is_recording(connection: Connection) -> bool:
    """Whether the statement that runs on this connection is one of ours."""
    if _RECORDED not in connection.__dict__:
        return False
    return any(recorded.is_running_statements for recorded in recorded_on(connection).values())


def finish_all(connection: Connection) -> None:
    """Call ``finish`` for each relay that has recorded in the connection's transaction."""
    # Relays that share a transaction lock their channels in a fixed order too.
    for recorded in sorted(recorded_on(connection).values(), key=lambda recorded: recorded.outbox):
        recorded.finish()


def finish_at_commit(connection: Connection) -> None:
    """Call ``finish_all`` when the connection commits: after a Session's last flush, and after all its listeners."""
    if _LISTENS not in vars(connection):
        event.listen(connection, "commit", _before_commit)
        # After the first phase, a transaction takes no more statements.
        event.listen(connection, "prepare_twophase", _before_first_phase)
        vars(connection)[_LISTENS] = True


def _before_commit(connection: Connection) -> None:
    with rolling_back_on_error(connection):
        finish_all(connection)


def _before_first_phase(connection: Connection, xid: object) -> None:
    finish_all(connection)


@contextmanager
def rolling_back_on_error(connection: Connection) -> Iterator[None]:
    """Roll back if the block raises.

    For listeners of a commit. If one raises, SQLAlchemy sends no ROLLBACK, and the pool's next user would commit.
    """
    try:
        yield
    except BaseException:
        try:
            if not connection.invalidated:
                connection.connection.rollback()
        except BaseException as error:
            connection.invalidate()
            if is_interruption(error):
                raise
        raise


@contextmanager
def savepoint(connection: Connection) -> Iterator[None]:
    """If the relay or the database refuses the block, undo what it wrote, but keep the rest of the transaction."""
    connection.exec_driver_sql("SAVEPOINT zzol_record")
    try:
        yield
    except (RelayError, SQLAlchemyError):
        # After a deadlock the savepoint is gone. The caller needs the error of the deadlock, not this one.
        with suppress(SQLAlchemyError):
            connection.exec_driver_sql("ROLLBACK TO SAVEPOINT zzol_record")
        raise
