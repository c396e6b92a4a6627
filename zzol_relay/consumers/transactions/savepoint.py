"""Run a handler in a savepoint, and detect whether the transaction ended during the call.

The savepoint lets us undo one handler's changes while keeping the others'. Its existence also proves that we are still
in the same transaction: a handler can catch a deadlock error and continue in a new one without SQLAlchemy noticing.

The savepoint uses raw SQL, because ``Session.begin_nested()`` would trigger the application's ``after_commit``
listeners.

A lone event's ``reservation`` takes the savepoint's place, unless the handler sends an unusual command.

In a shared transaction, a handler whose statements were all ordinary and succeeded can't have ended the transaction, so
its savepoint isn't released. The first such savepoint is kept until the commit, where it proves that for all of them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from zzol_relay.base.database.connections.application.before_command import command_hook
from zzol_relay.base.database.connections.application.statement_effects import stays_in_transaction
from zzol_relay.base.database.connections.errors import ConnectionLostError, RolledBackError, is_missing_savepoint
from zzol_relay.base.database.sqlalchemy_private import replace_execution_options
from zzol_relay.base.errors import RelayError
from zzol_relay.base.reporting.error_report import keeping_message
from zzol_relay.consumers.sql.driver import send_to_driver
from zzol_relay.consumers.sql.reservation import HANDLER_SAVEPOINT, Reservation
from zzol_relay.consumers.timeouts import HandlerTimeout, HandlerTimeoutError
from zzol_relay.consumers.transactions.guard import SessionGuard
from zzol_relay.consumers.transactions.objects import ChangedObjects
from zzol_relay.outbox.sessions import discard_callbacks

_NOTHING = nullcontext()
_LATER_SAVEPOINT = "zzol_later_handler"
"""Used while an earlier handler's savepoint is kept. Each one replaces the previous savepoint of this name."""
ROLLED_BACK = (
    "the transaction was rolled back while the handler ran: by a deadlock, or by the handler itself;"
    " a handler must not roll back, and must not close its session or connection"
)


@dataclasses.dataclass(slots=True)
class HandlerOutcome:
    """The outcome of a handler call.

    If ``error`` is set, the handler failed and its uncommitted changes were rolled back. ``committed`` is True if the
    handler itself committed the transaction.
    """

    error: Exception | None = None
    committed: bool = False


class _CommandCheck:
    """Within its ``with`` block, notices any command that could end the transaction without an error that we see."""

    rank = ""

    def __init__(self, connection: Connection, guard: SessionGuard) -> None:
        self._hook = command_hook(connection)
        self._guard = guard
        self._is_unusual = True

    @property
    def may_have_ended_transaction(self) -> bool:
        return self._is_unusual or self._guard.has_failed_statement

    def __enter__(self) -> None:
        if self._hook is not None:
            self._is_unusual = False
            self._hook.add(self)

    def __exit__(self, *error: object) -> None:
        if self._hook is not None:
            self._hook.remove(self)

    def before_command(self, sql: str | bytes) -> None:
        if not (self._guard.is_sending and stays_in_transaction(sql)):
            self._is_unusual = True


class Savepoints:
    """Implements ``Scope.savepoint`` for SQLAlchemy. ``connection`` must be the session's connection."""

    def __init__(
        self,
        session: Session,
        connection: Connection,
        guard: SessionGuard,
        objects: ChangedObjects,
        timeout: HandlerTimeout | None,
        *,
        shares: bool,
    ) -> None:
        self._session = session
        self._connection = connection
        self._guard = guard
        self._objects = objects
        self._timeout = timeout
        self._commands = _CommandCheck(connection, guard) if shares else None
        self._has_kept_savepoint = False
        self._own_options = connection.get_execution_options()
        self.handler_options: Mapping[str, Any] | None = None
        """The connection's execution options as a successful handler left them, if it changed any."""

    @contextmanager
    def around_handler(
        self, was_committed: Callable[[], bool], reservation: Reservation | None
    ) -> Iterator[HandlerOutcome]:
        if reservation is None:
            send_to_driver(self._connection, f"SAVEPOINT {self._name}")
        timeout = self._timeout
        time_limit = _NOTHING if timeout is None else timeout.enforce(self._connection)
        outcome = HandlerOutcome()
        try:
            with self._guard.current_database.around_handler(), time_limit, self._commands or _NOTHING:
                waits = False
                try:
                    yield outcome
                    waits = True
                except Exception:
                    waits = timeout is None or not timeout.has_expired
                    raise
                finally:
                    self._guard.end_handler(waits=waits)
        except Exception as error:
            outcome.error = error
        # A timeout closes the connection, which _end() would mistake for an outage. No other work is lost, because a
        # handler with a timeout never shares its transaction.
        if not isinstance(outcome.error, HandlerTimeoutError):
            self._guard.check(outcome.error)
            outcome.committed = self._end(outcome.error, was_committed, reservation)

    def prepare_for_commit(self) -> None:
        """Check that the transaction has survived the handlers whose savepoints weren't released."""
        if self._has_kept_savepoint and not _try(self._connection, f"RELEASE SAVEPOINT {HANDLER_SAVEPOINT}"):
            raise RolledBackError(ROLLED_BACK)
        if self.handler_options is not None:
            # The commit may flush the last handler's changes, so it needs that handler's options.
            replace_execution_options(self._connection, self.handler_options)

    @property
    def _name(self) -> str:
        return _LATER_SAVEPOINT if self._has_kept_savepoint else HANDLER_SAVEPOINT

    def _end(self, error: Exception | None, was_committed: Callable[[], bool], reservation: Reservation | None) -> bool:
        """Release the savepoint, or roll back to it. Returns whether the handler has committed the transaction."""
        connection = self._connection
        if connection.invalidated:
            raise ConnectionLostError("the connection to the database was lost while the handler ran") from error
        if connection.closed:
            raise RolledBackError(ROLLED_BACK) from error
        if not connection.in_transaction():
            # SQLAlchemy rolls back everything if a flush fails.
            raise error or RelayError("the handler caught the error of a flush; put that step into begin_nested()")
        options = connection.get_execution_options()
        if options is not self._own_options:
            # Keep the relay's statements from following the handler, for example into a tenant's database.
            self.handler_options = options if error is None else None
            replace_execution_options(connection, self._own_options)
        if error is not None:
            self._reset_session(error)
        is_ordinary = self._commands is not None and not self._commands.may_have_ended_transaction
        if error is None and reservation is None and is_ordinary:
            self._has_kept_savepoint = True
            return False
        has_committed = end_savepoint(connection, error, was_committed, reservation, self._name)
        if has_committed:
            self._has_kept_savepoint = False
        return has_committed

    def _reset_session(self, failure: Exception) -> None:
        """Undo the failed handler's changes in the session, and close the savepoints that it has left open."""
        try:
            while (left_open := self._session.get_nested_transaction()) is not None:
                left_open.rollback()
        except DBAPIError as error:
            if not is_missing_savepoint(error):
                raise
        with keeping_message(failure):
            self._objects.undo_handler()
        # They are all this handler's, because a successful handler with a callback is the last in its transaction.
        discard_callbacks(self._session)


def end_savepoint(
    connection: Connection,
    error: Exception | None,
    has_stamp: Callable[[], bool],
    reservation: Reservation | None,
    name: str = HANDLER_SAVEPOINT,
) -> bool:
    """Release a handler's savepoint, or roll back to it after an ``error``. Return whether the handler has committed.

    Raise ``RolledBackError`` if the transaction was rolled back instead.
    """
    if reservation is not None and not reservation.has_savepoint:
        return _end_without_savepoint(connection, error, has_stamp, reservation)
    if _try(connection, f"{'RELEASE' if error is None else 'ROLLBACK TO'} SAVEPOINT {name}"):
        return False
    if error is not None:
        # Undo anything the handler wrote after the original transaction ended.
        connection.exec_driver_sql("ROLLBACK")
    if not has_stamp():
        raise RolledBackError(ROLLED_BACK) from error
    return True


def _end_without_savepoint(
    connection: Connection, error: Exception | None, has_stamp: Callable[[], bool], reservation: Reservation
) -> bool:
    if error is None and reservation.is_held:
        # Confirming the reservation will show whether the transaction has survived.
        return False
    if not has_stamp():
        raise RolledBackError(ROLLED_BACK) from error
    if error is None or reservation.is_held:
        return False
    # The server has refused the savepoint. If the timestamp outlasts a rollback, the handler has committed.
    connection.exec_driver_sql("ROLLBACK")
    return has_stamp()


def _try(connection: Connection, statement: str) -> bool:
    try:
        send_to_driver(connection, statement)
    except DBAPIError as error:
        if is_missing_savepoint(error):
            return False
        raise
    return True
