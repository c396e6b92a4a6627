"""Advance a lone event's checkpoint before its handler runs, which saves the savepoint and the later update.

The transaction then has four statements: the *opening* one from ``lone_event``, the handler's own, the inbox row that
*confirms* the reservation, and the commit. The event takes effect exactly once for four reasons.

1. **The handler runs only for a new event, under the lane's lock.** The opening statement checks that while it locks
   the checkpoint, advances it and gives it a new timestamp (the *stamp*). The inbox's primary key is a second barrier.
2. **The checkpoint never commits ahead of the inbox,** which would make a crash skip the event. We listen to the
   driver's commands from before the opening statement until the inbox row exists, whoever sends them. Ordinary
   statements can't commit. Before any other command, we *retract* the reservation: the checkpoint moves back, we set a
   savepoint, and the transaction continues as if it had only locked the checkpoint. Setting a savepoint is such a
   command, so rolling back to one can't undo the retraction. See also ``hook_for_reservation``.
3. **The inbox row never commits without the handler's changes,** which a deadlock undoes even if the handler catches
   the error. That also undoes the stamp, and the row is inserted only if the stamp is still there.
4. **A failed handler's changes never commit.** No savepoint precedes them, so the caller must roll back everything.

The application's SQLAlchemy listeners see both of our statements. They may add comments, raise errors, and send their
own commands just before or after, even on our cursor, which replaces its row count. So we trust a row count only if the
driver has sent exactly one ordinary command in the meantime. Otherwise, the statement was *disturbed*, and we retract
before the second command. We then ask the server, with statements that bypass the listeners:

- After a disturbed opening, we make sure that the checkpoint is back, and the caller takes the slow path. So do all
  later transactions on that engine, which would otherwise pay for both paths.
- After a disturbed confirmation, we advance the checkpoint again if it still has the stamp. In that case, it also had
  the stamp when the inbox row was inserted.
"""

# ruff: noqa: S608 - the statements hold only names of tables, numbers and hexadecimal literals

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakSet

from sqlalchemy import Connection, Dialect
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.application.before_command import CommandHook, Work, command_hook
from zzol_relay.base.database.connections.application.statement_effects import stays_in_transaction
from zzol_relay.base.database.connections.errors import RolledBackError, error_code
from zzol_relay.base.database.sqlalchemy_private import is_listened_to
from zzol_relay.consumers.sql.driver import literal, write, write_on_driver
from zzol_relay.consumers.sql.lone_event import LoneEvent

HANDLER_SAVEPOINT = "zzol_handler"
_NO_SAVEPOINT_WITH_THIS_ENGINE = 1178

_disturbed_engines: WeakSet[Dialect] = WeakSet()
"""The engines whose listeners have disturbed an opening statement. An engine shares its dialect with its copies."""


def hook_for_reservation(connection: Connection) -> CommandHook | None:
    """Return the connection's hook, or None if it has none or can't have a reservation.

    In autocommit mode, which the application may have left on in its pool, the checkpoint would commit at once.
    Listeners for SQLAlchemy's constructs would miss the inbox row, because they never see raw SQL.
    """
    if connection.dialect in _disturbed_engines or is_listened_to(connection, "before_execute", "after_execute"):
        return None
    hook = command_hook(connection)
    return None if hook is None or _autocommits(connection) else hook


class Reservation:
    """Lasts from ``open`` until it's confirmed or retracted. A rollback ends it too."""

    rank = "~~~"
    """After the idle limit's listener, which first stops the pings."""

    def __init__(self, event: LoneEvent, hook: CommandHook) -> None:
        self.is_held = True
        """Whether the checkpoint may be ahead of the inbox."""
        self.has_savepoint = False
        self._event = event
        self._has_stamp = (
            f"consumer = {event.consumer} AND channel = {literal(event.lane)} AND updated_at = '{event.stamp}'"
        )
        self._is_ahead = f"{self._has_stamp} AND last_sequence = {event.sequence}"
        self._hook = hook
        self._is_opening = True
        self._commands: int | None = None
        """While one of our statements passes through the listeners, the number of commands sent. Otherwise None."""
        self._is_disturbed = False

    def open(self, connection: Connection, advance_if_next: Callable[[], bool]) -> bool:
        """Run the opening statement, and return whether the event is reserved. If it raises, roll back or cancel."""
        self._hook.add(self)
        try:
            is_next = self._watch(advance_if_next)
        except RolledBackError:
            # Keep a connection in autocommit mode out of the application's pool.
            connection.invalidate()
            raise
        finally:
            if self._is_disturbed:
                _disturbed_engines.add(connection.dialect)
        if self._is_disturbed:
            self.cancel(connection)
            return False
        self._is_opening = False
        if not is_next:
            self._end()
        return is_next

    def cancel(self, connection: Connection) -> None:
        """End the reservation, whether or not the opening statement has advanced the checkpoint."""
        if self.is_held and self._has_advanced(connection):
            self.retract(connection)
        self._end()

    def confirm(self, connection: Connection, *, is_replay: bool = False) -> bool:
        """Store the event in the inbox as applied. Return False if the database has rolled back the transaction."""
        event = self._event
        # The row of a replayed event says that it is dead, and the opening statement has locked it.
        verb = "REPLACE" if is_replay else "INSERT"
        statement = (
            f"{verb} INTO {event.inbox} (consumer, event_id, channel, sequence, outcome, processed_at)"
            f" SELECT consumer, x'{event.event_id.hex}', channel, {event.sequence}, 'applied', UTC_TIMESTAMP(6)"
            f" FROM {event.checkpoint} WHERE {self._has_stamp}"
        )
        is_stored = self._watch(lambda: write(connection, statement) > 0)
        is_still_ahead = self.is_held and not self._is_disturbed
        self._end()
        return is_stored if is_still_ahead else self._move(connection, event.sequence, self._has_stamp)

    def retract(self, connection: Connection) -> bool:
        """Move the checkpoint back, keeping its lock and timestamp. Return False after a rollback."""
        is_ours = self._move(connection, self._event.sequence - 1, self._is_ahead)
        # If the statement raises, keep listening, because the handler may catch the error and try its command again.
        self._end()
        return is_ours

    def before_command(self, sql: str | bytes) -> Work | None:
        needs_retraction = not stays_in_transaction(sql)
        if self._commands is not None:
            self._commands += 1
            needs_retraction = needs_retraction or self._commands > 1
            self._is_disturbed = self._is_disturbed or needs_retraction
        if isinstance(sql, str) and sql == "ROLLBACK":
            # This is the driver's rollback(), which must never be held up. Our statement may still follow a listener's.
            if self._commands is None:
                self._hook.remove(self)
            return None
        return self._retract_for_command if needs_retraction else None

    def _watch(self, send: Callable[[], bool]) -> bool:
        """Send one statement, and note whether it is disturbed."""
        self._commands = 0
        try:
            return send()
        finally:
            self._commands = None

    def _retract_for_command(self, connection: Connection) -> None:
        # A command of an earlier listener may have got here first.
        if not self.is_held:
            return
        # Don't count the statements that we send here.
        commands = self._commands
        self._commands = None
        try:
            if self._is_opening and not self._has_advanced(connection):
                # The command may be the opening statement itself.
                if _autocommits(connection):
                    raise RolledBackError("a SQLAlchemy listener has turned on autocommit in a handler's transaction")
            elif self.retract(connection):
                self._set_savepoint(connection)
        finally:
            self._commands = commands

    def _set_savepoint(self, connection: Connection) -> None:
        try:
            write_on_driver(connection, f"SAVEPOINT {HANDLER_SAVEPOINT}")
        except DBAPIError as error:
            # MariaDB allows no savepoint once the transaction has used an Aria table.
            if error_code(error) != _NO_SAVEPOINT_WITH_THIS_ENGINE:
                raise
        else:
            self.has_savepoint = True

    def _has_advanced(self, connection: Connection) -> bool:
        """Read without locking, because an UPDATE would wait if another transaction holds the lane."""
        query = f"SELECT 1 FROM {self._event.checkpoint} WHERE {self._is_ahead} LIMIT 1"
        return write_on_driver(connection, query) > 0

    def _move(self, connection: Connection, sequence: int, condition: str) -> bool:
        statement = f"UPDATE {self._event.checkpoint} SET last_sequence = {sequence} WHERE {condition}"
        return write_on_driver(connection, statement) > 0

    def _end(self) -> None:
        self.is_held = False
        self._hook.remove(self)


def _autocommits(connection: Connection) -> bool:
    return bool(connection.connection.driver_connection.get_autocommit())  # type: ignore[union-attr]
