"""Write a transaction's staged events just before it commits, and determine which events were committed.

A *staged* event comes from ``record_at_commit``, and gets no outbox row until the commit.

Events are tracked per connection rather than per Session, because several Sessions and a ``relay.begin`` block can
share one transaction, and all of its events must be kept in a single order.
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
from zzol_relay.outbox.sql.waiting_events import StagingStore
from zzol_relay.outbox.sql.writer import OutboxWriter

_RECORDED = "zzol_relay_recorded"
_LISTENS = "zzol_relay_listens"
"""Names of two attributes set on a ``Connection``. Keys in its ``info`` would outlive it in the connection pool."""


@dataclasses.dataclass(slots=True, eq=False)
class OpenTransaction:
    """The events that one relay has recorded in a connection's current transaction.

    Events can be rolled back without SQLAlchemy's knowledge: the application may roll back to a savepoint in raw SQL,
    or catch a deadlock error after the database has rolled back everything. ``finish`` therefore checks which rows
    still exist, unless nothing else has run on the connection since they were recorded.

    The same query fetches the row IDs from multi-row INSERTs. It runs right before the commit, because an earlier read
    could establish the transaction's read snapshot before the application expects it.
    """

    connection: Connection
    table_name: str
    """The name of the outbox table."""
    writer: OutboxWriter
    scheduled: ScheduledStore
    staging: StagingStore
    """Stores the staged events, which get their outbox rows right before the commit."""
    loop_locks: LoopLocks
    held_channels: HeldChannels
    will_publish: Callable[[], bool]
    """Returns whether this process will publish new events itself. If not, the poller may claim them immediately."""
    on_commit: Callable[[list[OutgoingEvent], bool], None]
    """Called with the events after the commit, once the connection is back in its pool.

    The second argument is true if the Session joined an outer transaction that is still open.
    """
    discard: Callable[[], object]
    """Closes the connection so that it can't be reused."""
    events: list[OutgoingEvent] = dataclasses.field(default_factory=list)
    """The events written to the outbox. This may include rolled-back events until ``drop_rolled_back`` runs."""
    users: int = 0
    """The number of Sessions and ``relay.begin`` blocks using this transaction that haven't called ``leave`` yet."""
    is_running_statements: bool = False
    """Whether the connection is currently running the relay's statements rather than the application's."""
    _staged: dict[uuid.UUID, tuple[int, OutgoingEvent]] = dataclasses.field(default_factory=dict)
    """The staged events by event ID, each with the ID of its row in ``staging``."""
    _shared_inserts: list[Sequence[OutgoingEvent]] = dataclasses.field(default_factory=list)
    """The events of each multi-row INSERT. Only the first of each has its row ID until ``drop_rolled_back`` runs."""
    _events_valid_at: object | None = None
    """While this is the connection's last command, all of ``events`` still have their rows."""
    _staged_valid_at: object | None = None
    """While this is the connection's last command, all of ``_staged`` still have their rows."""

    @contextmanager
    def statements(self) -> Iterator[None]:
        """Attribute the block's statements to the relay, and discard the connection if the block is interrupted.

        All of the relay's statements must run in such a block, and none of the application's.
        """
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
        """Call ``write`` to insert the events, then track them as part of this transaction."""
        undisturbed = not self.events or self._events_are_valid()
        write()
        self.events += events
        # Another task that shares the connection may have sent a ROLLBACK between the INSERTs of two events.
        may_be_interleaved = self.connection.dialect.is_async and len(self.events) > 1
        self._events_valid_at = last_command(self.connection) if undisturbed and not may_be_interleaved else None

    def schedule(self, row: OutgoingEvent, at: datetime | timedelta) -> None:
        """Write a scheduled event. This doesn't lock its channel."""
        undisturbed = self._events_are_valid()
        self.scheduled.add(self.connection, row, at)
        may_be_interleaved = self.connection.dialect.is_async
        self._events_valid_at = last_command(self.connection) if undisturbed and not may_be_interleaved else None

    def add_at_commit(self, row: OutgoingEvent) -> None:
        """Stage an event for ``finish`` to write to the outbox."""
        is_first = not self._staged
        # As in ``add``, another task may send a ROLLBACK between two of our statements.
        may_be_interleaved = self.connection.dialect.is_async and not is_first
        undisturbed = is_first or self._is_last_command(self._staged_valid_at)
        row_id = self.staging.add(self.connection, row)
        self._staged_valid_at = last_command(self.connection) if undisturbed and not may_be_interleaved else None
        # An earlier staged event with this ID must have been rolled back. Remove it so that the new event goes last.
        self._staged.pop(row.event_id, None)
        self._staged[row.event_id] = (row_id, row)

    def reject_staged_ids(self, events: list[OutgoingEvent]) -> None:
        """Raise ``InvalidEventError`` if an event's ID is already staged, rather than failing later at commit time."""
        row_ids = [self._staged[row.event_id][0] for row in events if row.event_id in self._staged]
        if row_ids and (staged_ids := self.staging.present(self.connection, row_ids)):
            raise repeated_id(
                staged_ids.pop(), "is already waiting for this transaction's commit; an event is recorded once"
            )

    def finish(self) -> None:
        """Write the staged events and forget any rolled-back events.

        Call this right before the commit, and roll back if it raises an exception.
        """
        if self._staged and self.connection.in_transaction():
            with self.statements():
                self._write_staged()
        self.drop_rolled_back()

    def _write_staged(self) -> None:
        at_commit = self._staged
        self._staged = {}
        row_ids = {event_id: row_id for event_id, (row_id, _) in at_commit.items()}
        if not self._is_last_command(self._staged_valid_at):
            # Do a non-locking read first. Deleting a rolled-back row would take a gap lock and block other inserts.
            present = self.staging.present(self.connection, list(row_ids.values()))
            row_ids = {event_id: row_id for event_id, row_id in row_ids.items() if event_id in present}
        taken = self.staging.take(self.connection, row_ids)
        rows = [row for _, row in at_commit.values() if row.event_id in taken]
        self.add(rows, functools.partial(self.insert, rows))

    def drop_rolled_back(self) -> None:
        """Forget the events whose rows were rolled back, and fill in the row IDs of the rest."""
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
        """Return the events whose rows haven't been rolled back.

        The row ID must match too, because any transaction may have reused the event ID after a rollback.
        """
        for first, *others in self._shared_inserts:
            # An INSERT is atomic, so if its first row survived, all of its rows did.
            if row_ids.get(first.event_id) == first.id:
                for row in others:
                    row.id = row_ids.get(row.event_id, 0)
        # SQLite reuses the IDs of rolled-back rows, so a rolled-back event can match on both row ID and event ID.
        # Keep only the last event recorded with each event ID.
        last = {row.event_id: row for row in self.events}
        return [row for row in self.events if last[row.event_id] is row and row_ids.get(row.event_id) == row.id]

    def _events_are_valid(self) -> bool:
        return self._is_last_command(self._events_valid_at)

    def _is_last_command(self, command: object | None) -> bool:
        return command is not None and last_command(self.connection) is command

    def leave(self, *, committed: bool, own: Collection[uuid.UUID] = ()) -> None:
        """Handle the end of a Session or ``relay.begin`` block. ``own`` holds the Session's recorded event IDs."""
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
            # Write the staged events now, since the outer transaction may belong to a test and never commit.
            with self.statements(), savepoint(self.connection):
                self.finish()
        self.loop_locks.is_committing = False
        events = [row for row in self.events if row.event_id in own]
        if is_last_user:
            # We won't be told whether the outer transaction commits, so leave the events to the poller.
            self.events = []
        if committed and events:
            self.on_commit(events, True)


def recorded_on(connection: Connection) -> dict[object, OpenTransaction]:
    """Return each relay's ``OpenTransaction`` for the connection's current transaction."""
    current = connection.get_transaction()
    attributes = vars(connection)
    if _RECORDED not in attributes or attributes[_RECORDED][0] is not current:
        attributes[_RECORDED] = (current, {})
    by_relay: dict[object, OpenTransaction] = attributes[_RECORDED][1]
    return by_relay


def is_recording(connection: Connection) -> bool:
    """Return whether the statement running on this connection was issued by a relay."""
    if _RECORDED not in connection.__dict__:
        return False
    return any(recorded.is_running_statements for recorded in recorded_on(connection).values())


def finish_all(connection: Connection) -> None:
    """Call ``finish`` for each relay that has recorded in the connection's transaction."""
    # Sort the relays so that they always lock their channels in the same order, which avoids deadlocks.
    for recorded in sorted(recorded_on(connection).values(), key=lambda recorded: recorded.table_name):
        recorded.finish()


def finish_at_commit(connection: Connection) -> None:
    """Run ``finish_all`` when the connection commits, after a Session's last flush and before_commit listeners."""
    if _LISTENS not in vars(connection):
        event.listen(connection, "commit", _before_commit)
        # A two-phase transaction accepts no more statements once it is prepared.
        event.listen(connection, "prepare_twophase", _before_first_phase)
        vars(connection)[_LISTENS] = True


def _before_commit(connection: Connection) -> None:
    with rolling_back_on_error(connection):
        finish_all(connection)


def _before_first_phase(connection: Connection, xid: object) -> None:
    finish_all(connection)


@contextmanager
def rolling_back_on_error(connection: Connection) -> Iterator[None]:
    """Roll back if the block raises an exception.

    Use this in commit listeners. SQLAlchemy sends no ROLLBACK when such a listener fails, so the next user of the
    pooled connection would commit the abandoned transaction.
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
    """Undo the block's writes on a relay or database error, keeping the rest of the transaction."""
    connection.exec_driver_sql("SAVEPOINT zzol_record")
    try:
        yield
    except (RelayError, SQLAlchemyError):
        # After a deadlock the savepoint is gone. Don't let the failed rollback mask the deadlock error.
        with suppress(SQLAlchemyError):
            connection.exec_driver_sql("ROLLBACK TO SAVEPOINT zzol_record")
        raise
