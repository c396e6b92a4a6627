"""Enforce the rules for the end of a handler (see the package's design note) on a SQLAlchemy session.

Operations pass through the ``gate`` at three levels. A session method holds it for a whole operation, such as a flush.
A connection method covers code that has kept the connection. A streamed result's cursor covers the rows that are
fetched after the statement has returned.
"""

from __future__ import annotations

import asyncio
import functools
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, CursorResult, event
from sqlalchemy.exc import DBAPIError, PendingRollbackError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from zzol_relay.base.database.connections.errors import ConnectionLostError, RolledBackError, is_retryable
from zzol_relay.base.database.connections.tcp_limits import interrupt
from zzol_relay.base.errors import RelayError
from zzol_relay.consumers.transactions.gate import Gate, State, StillInUseError
from zzol_relay.consumers.transactions.late_use import (
    LateWrites,
    has_explicit_transaction,
    is_refused_write,
    make_read_only,
)
from zzol_relay.consumers.transactions.sharing import IncompleteRollbackError

_STATEMENT_METHODS = ("execute", "scalar", "exec_driver_sql")
_SESSION_METHODS = (
    "execute", "scalar", "scalars", "flush", "connection", "close", "reset", "invalidate",
    "bulk_save_objects", "bulk_insert_mappings", "bulk_update_mappings",
)  # fmt: skip
"""The methods through which a session reaches its connections. Others, such as ``get``, call one of these."""


class StatementAbandonedError(ConnectionLostError):
    """A handler stopped waiting for a statement. Like an outage, this uses no attempt: the database may be slow."""


class SessionGuard:
    """Guards the session of one transaction, from ``attach`` until the session is garbage collected."""

    def __init__(self, gate: Gate, late_writes: LateWrites) -> None:
        self.gate = gate
        self._late_writes = late_writes
        self._session: weakref.ref[Session]
        self._connections: list[Connection] = []
        self._one_statement = threading.RLock()
        """Keeps two threads from mixing their statements. The asyncio drivers have such a lock of their own."""
        self._streams: list[Callable[[], _StreamCursor | None]] = []
        self._abandoned = ""
        """How the handler's own code made us close the connection, if it did."""
        self._has_interference = False
        self._has_met_conflict = False
        self._keeps_late_connection = False

    def attach(self, session: Session, connection: Connection) -> None:
        self._session = weakref.ref(session)
        vars(session)["_zzol_relay_guard"] = self
        self._watch(connection)

    def retire(self) -> None:
        """Call this once the session is closed."""
        for connection in self._connections:
            for name in _STATEMENT_METHODS:
                vars(connection).pop(name, None)
        self._connections.clear()
        self.gate.retire()

    # The end of a handler

    def close_streams(self) -> None:
        """Close the streamed results, because a connection with unread rows can't run another statement."""
        while self._streams:
            stream = self._streams.pop()()
            if stream is not None:
                with self._one_statement:
                    stream.abandon()

    def end_handler(self, *, waits: bool) -> None:
        """Close the gate. Afterwards, either nothing else uses the connections, or they have been discarded."""
        is_idle = False
        try:
            # Without time to wait, there is none to read the rest of a stream either.
            is_idle = self.gate.close(waits=waits) and (waits or not self._streams)
        finally:
            if not is_idle:
                self._discard_connections()
        if self._streams and is_idle:
            self.close_streams()

    def check(self, error: Exception | None) -> None:
        """Raise if the handler or its guests have made the transaction unusable. ``error`` is the handler's own."""
        if self._has_interference:
            raise IncompleteRollbackError from error
        if not self._abandoned or not self._connections[0].invalidated:
            return
        if error is not None and not _follows_from_waiting(error):
            raise error
        raise StatementAbandonedError(
            f"the handler {self._abandoned}, which closed its connection and undid its changes; wait for every"
            " statement, and limit the handler's time with the consumer's timeout= option"
        ) from error

    def reopen_for_listeners(self) -> None:
        """Admit guests again, until ``end_listeners``."""
        self._has_met_conflict = False
        self.gate.state = State.FLUSHING

    def end_listeners(self) -> None:
        self.end_handler(waits=True)
        self.check(None)
        if self._has_met_conflict:
            # There is no savepoint at this stage to show whether the database has rolled back the transaction.
            raise RolledBackError("a task or thread of the handler met a deadlock before the commit")

    def _discard_connections(self) -> None:
        self._abandoned = self._abandoned or "left a statement running"
        for connection in self._connections:
            if connection.closed or connection.invalidated:
                continue
            if self.gate.is_async:
                connection.invalidate()
                continue
            # A driver's connection can't be closed while another thread is using it, so make that thread fail first.
            interrupt(connection.connection.dbapi_connection)
            is_locked = self._one_statement.acquire(timeout=self.gate.max_wait)
            try:
                connection.invalidate()
            finally:
                if is_locked:
                    self._one_statement.release()

    # Sessions

    def use_session(self, operation: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        gate = self.gate
        caller = gate.caller()
        if caller is gate.owner:
            return operation(*arguments, **keywords)
        return self._as_guest(caller, functools.partial(operation, *arguments, **keywords), waits=True)

    def check_write(self) -> None:
        """Refuse a change that would only be written by a later flush, if that flush can no longer happen."""
        gate = self.gate
        caller = gate.caller()
        if caller is gate.owner:
            return
        if gate.state is State.RETIRED:
            if not has_explicit_transaction(self._live_session()):
                raise self._late_writes.refusal()
            return
        # Don't wait, because add() isn't a coroutine.
        self._as_guest(caller, self._note_interference, waits=False)

    def on_begin(self, connection: Connection) -> None:
        if self.gate.state is not State.RETIRED:
            self._watch(connection)
        elif not has_explicit_transaction(self._live_session()):
            make_read_only(connection)
            self._keeps_late_connection = False
            self._intercept(connection, self._send_late)

    def _as_guest(self, guest: object, operation: Callable[[], Any], *, waits: bool) -> Any:
        if not self.gate.enter(guest, waits=waits):
            raise self._late_writes.refusal()
        try:
            if self.gate.state is State.RETIRED and self.gate.is_outermost(guest):
                return self._run_late(operation)
            return operation()
        finally:
            self.gate.leave(guest)

    def _run_late(self, operation: Callable[[], Any]) -> Any:
        """Run an operation on the closed session, and return its connection to the pool if nobody needs it."""
        try:
            result = operation()
        except Exception:
            self._end_late_transaction()
            raise
        if isinstance(result, Connection | SessionTransaction):
            self._keeps_late_connection = True
        # The garbage collector returns a synchronous connection to the pool, but it can't do that for an asyncio one.
        if self.gate.is_async and not self._keeps_late_connection:
            self._end_late_transaction()
        return result

    def _end_late_transaction(self) -> None:
        session = self._live_session()
        transaction = session.get_transaction()
        if transaction is not None and not has_explicit_transaction(session) and not session.in_nested_transaction():
            transaction.close()

    def _live_session(self) -> Session:
        session = self._session()
        assert session is not None
        return session

    def _note_interference(self) -> None:
        """Note that the calling guest has changed what the running handler reads or commits.

        If an earlier handler started the guest, it may be finishing that handler's work, or the running handler may
        have asked it for help. The only way to find out is to run the events again, each with a session of its own.
        """
        self._has_interference |= self.gate.is_from_earlier_handler()

    # Connections

    def _watch(self, connection: Connection) -> None:
        if connection not in self._connections:
            self._connections.append(connection)
            self._intercept(connection, self._send)

    def _intercept(self, connection: Connection, send: Callable[..., Any]) -> None:
        for name in _STATEMENT_METHODS:
            vars(connection)[name] = functools.partial(send, getattr(connection, name))

    def _send(self, send: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Run a statement or a fetch on one of the transaction's connections."""
        gate = self.gate
        caller = gate.caller()
        is_guest = caller is not gate.owner
        # A guest doesn't wait here: by the time the gate opens again, its connection may be back in the pool.
        if is_guest and not gate.enter(caller, waits=False):
            raise self._late_writes.refusal()
        try:
            if is_guest and any(_is_open(each()) for each in self._streams):
                # The driver drops a stream's unread rows before it runs another statement.
                self._note_interference()
            if gate.is_async:
                result = send(*arguments, **keywords)
            else:
                with self._one_statement:
                    result = send(*arguments, **keywords)
            if is_guest and _is_write(arguments, result):
                self._note_interference()
            if type(result) is CursorResult and "stream_results" in result.context.execution_options:
                self._track_stream(result)
        except asyncio.CancelledError:
            # SQLAlchemy has closed the connection, because the server's reply is still unread.
            self._abandoned = "canceled one of its statements"
            raise
        except DBAPIError as error:
            if is_guest and is_retryable(error):
                self._has_met_conflict = True
            if not is_guest and gate.state is State.FLUSHING:
                # SQLAlchemy is about to roll back the failed flush.
                self.end_handler(waits=True)
            raise
        finally:
            if is_guest:
                gate.leave(caller)
        return result

    def _send_late(self, send: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Run a statement in a read-only transaction of the closed session."""

        def send_or_refuse() -> Any:
            try:
                result = send(*arguments, **keywords)
            except DBAPIError as error:
                if is_refused_write(error):
                    raise self._late_writes.refusal() from None
                raise
            self._keeps_late_connection |= _is_stream(result)
            return result

        if self._session() is None:
            return send_or_refuse()
        return self._as_guest(self.gate.caller(), send_or_refuse, waits=True)

    def _track_stream(self, result: CursorResult[Any]) -> None:
        if not _is_stream(result):
            return
        stream = _StreamCursor(result.cursor, result.connection, self._send)
        result.cursor = stream
        self._streams = [each for each in self._streams if _is_open(each())]
        # A synchronous driver closes a cursor that the handler drops, which a strong reference would prevent.
        self._streams.append((lambda: stream) if self.gate.is_async else weakref.ref(stream))


class _StreamCursor:
    """Stands in for a server-side cursor, so that fetching rows passes through the gate."""

    def __init__(self, cursor: Any, connection: Connection, send: Callable[..., Any]) -> None:
        self.is_closed = False
        self._cursor = cursor
        self._connection = connection
        self._send = send

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._cursor, name)
        return functools.partial(self._fetch, attribute) if name.startswith("fetch") else attribute

    def close(self) -> None:
        # If the gate refuses the caller, the relay is about to close the cursor itself.
        if not self.is_closed:
            with suppress(RelayError):
                self._send(self._close)

    def abandon(self) -> None:
        """Close the cursor on the handler's behalf."""
        if self.is_closed or self._connection.closed or self._connection.invalidated:
            self.is_closed = True
            return
        try:
            self._close()
        except self._connection.dialect.loaded_dbapi.Error:
            # Nobody wants the remaining rows. If the connection is lost, the relay's next statement reports that.
            pass
        except BaseException as error:
            self._connection.invalidate(error)
            raise

    def _close(self) -> None:
        self.is_closed = True
        self._cursor.close()

    def _fetch(self, fetch: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        if self.is_closed:
            raise RelayError("this streamed result was closed when its handler ended; read it inside the handler")
        return self._send(fetch, *arguments, **keywords)


def _is_open(stream: _StreamCursor | None) -> bool:
    return stream is not None and not stream.is_closed


def _is_stream(result: object) -> bool:
    if not isinstance(result, CursorResult) or result.cursor is None:
        return False
    return bool(result.context.execution_options.get("stream_results"))


def _is_write(arguments: tuple[Any, ...], result: object) -> bool:
    """Return True unless the statement was a query."""
    is_dml = bool(arguments) and getattr(arguments[0], "is_dml", False)
    return is_dml or (isinstance(result, CursorResult) and not result.returns_rows)


def _follows_from_waiting(error: BaseException) -> bool:
    """Return whether the handler failed because it gave up on a statement, rather than the other way around."""
    seen: list[BaseException] = []
    pending = [error]
    while pending:
        current = pending.pop()
        if isinstance(current, TimeoutError | PendingRollbackError | StillInUseError):
            return True
        seen.append(current)
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        related = (current.__cause__, current.__context__, *members)
        pending += [each for each in related if each is not None and each not in seen]
    return False


class GuardedSession(Session):
    """Passes a session's operations to its guard.

    This class comes after the application's session class in the MRO, so it also sees that class's ``super()`` calls.
    """

    _zzol_relay_guard: SessionGuard | None = None

    def begin(self, nested: bool = False) -> SessionTransaction:
        guard = self._zzol_relay_guard
        if guard is None:
            return super().begin(nested)
        transaction: SessionTransaction = guard.use_session(self._zzol_relay_begin, guard, nested)
        return transaction

    def _zzol_relay_begin(self, guard: SessionGuard, nested: bool) -> SessionTransaction:
        if nested and guard.gate.state is State.RETIRED:
            # Otherwise the transaction around the savepoint would look explicit, although nobody commits it.
            self.connection()
        return super().begin(nested)


def _guard_method(name: str, *, is_write: bool = False) -> None:
    @functools.wraps(getattr(Session, name))
    def method(self: GuardedSession, /, *arguments: Any, **keywords: Any) -> Any:
        operation = getattr(super(GuardedSession, self), name)
        guard = self._zzol_relay_guard
        if guard is None:
            return operation(*arguments, **keywords)
        if is_write:
            guard.check_write()
        return guard.use_session(operation, *arguments, **keywords)

    setattr(GuardedSession, name, method)


for _name in _SESSION_METHODS:
    _guard_method(_name)
_guard_method("delete", is_write=True)
# New in SQLAlchemy 2.1.
if hasattr(Session, "delete_all"):
    _guard_method("delete_all", is_write=True)


@event.listens_for(GuardedSession, "after_begin", insert=True)
def _after_begin(session: GuardedSession, transaction: SessionTransaction, connection: Connection) -> None:
    if session._zzol_relay_guard is not None and not transaction.nested:
        session._zzol_relay_guard.on_begin(connection)


@event.listens_for(GuardedSession, "before_attach", raw=True)
def _before_attach(session: GuardedSession, state: InstanceState[Any]) -> None:
    # Attaching a stored object without changes is how an application loads its remaining attributes.
    if session._zzol_relay_guard is not None and (state.key is None or state.modified):
        session._zzol_relay_guard.check_write()
