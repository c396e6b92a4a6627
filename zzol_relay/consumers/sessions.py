"""The session passed to handlers, and the interface that a transaction needs from SQLAlchemy or another ORM."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.exc import FlushError

from zzol_relay.base.database.listeners import has_foreign
from zzol_relay.base.database.sqlalchemy_private import is_listened_to
from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.sql.reservation import Reservation
from zzol_relay.consumers.sql.routing import Routing
from zzol_relay.consumers.timeouts import HandlerTimeout
from zzol_relay.consumers.transactions.guard import SessionGuard
from zzol_relay.consumers.transactions.guarded_session import GuardedSession
from zzol_relay.consumers.transactions.objects import ChangedObjects
from zzol_relay.consumers.transactions.savepoint import HandlerOutcome, Savepoints
from zzol_relay.consumers.transactions.sharing import Sharing

SessionClass = type[Session] | type[AsyncSession]

_MAX_FLUSHES = 100
"""Maximum number of flushes in a row, as in ``Session.commit()``."""


class Scope(Protocol):
    """An open transaction, which the inbox shares with the handler."""

    @property
    def connection(self) -> Connection:
        """The connection for the inbox's statements."""
        ...

    def call_handler(self, event: InboundEvent, /) -> object: ...

    def keeps_isolation_level(self) -> bool:
        """Return True if application code can't have changed the isolation level from READ COMMITTED."""
        ...

    def flush(self) -> None:
        """Flush the ORM's pending changes."""
        ...

    def savepoint(
        self, was_committed: Callable[[], bool], reservation: Reservation | None
    ) -> AbstractContextManager[HandlerOutcome]:
        """Run a block in a savepoint. If the block raises, undo its changes and store the error in the outcome.

        Read the outcome after the block. If the context manager itself raises, earlier work is lost too, and the
        caller must roll back.

        ``was_committed`` is called if the transaction ended inside the block. It must distinguish a commit from a
        rollback by checking whether a row written earlier in the transaction still exists.

        A ``reservation`` replaces the savepoint, so the caller must then roll back everything after a failure.
        """
        ...

    def allows_next(self) -> bool:
        """Return whether another handler may share the transaction after a successful one (see ``sharing``)."""
        ...

    def prepare_for_next(self) -> None:
        """Reset the ORM for the transaction's next handler."""
        ...

    def may_commit_after_failure(self) -> bool:
        """Return whether the transaction can commit without exposing any effects of the handler that failed."""
        ...


class ForeignScope(Scope, Protocol):
    """A transaction that another ORM has opened."""

    def keep_alive(self) -> None:
        """Restart the server's idle timer if a handler is running. This is called from another thread."""
        ...


class SessionScope:
    """The ``Scope`` implementation for a SQLAlchemy session, whose current transaction is ``transaction``.

    Unless ``shares`` is set, the scope allows only one handler.
    """

    def __init__(
        self,
        session: Session,
        transaction: SessionTransaction,
        call_handler: Callable[[InboundEvent], object],
        *,
        routing: Routing,
        guard: SessionGuard,
        timeout: HandlerTimeout | None,
        shares: bool,
    ) -> None:
        self._session = session
        self._transaction = transaction
        self._guard = guard
        self._routing = routing
        self.call_handler = functools.partial(guard.gate.call, call_handler)
        self.connection = routing.connection_of(session)
        guard.attach(session, self.connection)
        # Make the connection refuse commit() and rollback(), as HandlerSession does. The real commit is unaffected,
        # because it goes through the connection's transaction object.
        vars(self.connection).update(commit=session.commit, rollback=session.rollback)
        vars(transaction)["commit"] = session.commit
        self._sharing = Sharing(session, self.connection, GuardedSession) if shares else None
        self.objects = ChangedObjects(session, transaction)
        self._savepoints = Savepoints(session, self.connection, guard, self.objects, timeout, shares=shares)
        self.savepoint = self._savepoints.around_handler
        self.flushes_in_commit = False

    def keeps_isolation_level(self) -> bool:
        of_session = self._session.dispatch
        return (
            self._routing.has_consumer_level(self.connection)
            and not has_foreign([of_session.after_transaction_create, of_session.after_begin])
            and not is_listened_to(self.connection, "engine_connect", "begin")
        )

    def flush(self) -> None:
        self._guard.close_streams()
        if self._guard.gate.borrowed:
            self._guard.refuse_borrowed_changes()
        # A before_commit listener expects to find the changes in session.new and session.dirty. If there is such a
        # listener, leave the flush to the commit, which comes next.
        self.flushes_in_commit = has_foreign([self._session.dispatch.before_commit])
        if not self.flushes_in_commit:
            self._flush_all()
        while (left_open := self._session.get_nested_transaction()) is not None:
            left_open.commit()

    def _flush_all(self) -> None:
        session = self._session
        # Repeat, because a flush listener may make further changes.
        for _ in range(_MAX_FLUSHES):
            if not (session.new or session.dirty or session.deleted):
                return
            session.flush()
        raise FlushError(f"the session has changes after {_MAX_FLUSHES} flushes; does a listener add some each time?")

    def allows_next(self) -> bool:
        if self._guard.gate.has_leftovers or self._savepoints.handler_options is not None:
            return False
        return self._sharing is not None and self._sharing.is_pristine()

    def prepare_for_next(self) -> None:
        self.objects.keep()
        # Detach the objects as Session.close() would: they keep their values, and the next handler loads fresh ones.
        self._session.expunge_all()

    def may_commit_after_failure(self) -> bool:
        return self._sharing is not None and self._sharing.may_commit_after_failure()

    def prepare_for_commit(self) -> None:
        """Allow the relay's own commit. If the handler's flush was left to it, the handler hasn't ended yet."""
        self._savepoints.prepare_for_commit()
        del vars(self._transaction)["commit"]
        if self.flushes_in_commit:
            # The newest of a session's own listeners runs last.
            event.listen(self._session, "before_commit", self._end_listeners)
            # If a listener raises, SQLAlchemy rolls back at once.
            vars(self._transaction)["rollback"] = self._roll_back_when_idle
            self._guard.reopen_for_listeners()

    def _roll_back_when_idle(self, *arguments: Any, **keywords: Any) -> None:
        del vars(self._transaction)["rollback"]
        self._guard.end_handler(waits=True)
        self._transaction.rollback(*arguments, **keywords)

    def _end_listeners(self, session: Session) -> None:
        # The application may begin and commit transactions of its own on this session later.
        if session.get_transaction() is self._transaction and not session.in_nested_transaction():
            self._guard.gate.begin_flush()
            self._guard.close_streams()
            self._flush_all()
            self._guard.end_listeners()


class HandlerSession(Session):
    """The session passed to a handler. Only the relay may commit it, together with the inbox rows."""

    def commit(self) -> None:
        raise RelayError(
            "a consumer's handler must not commit: the relay commits when the handler returns;"
            " use begin_nested() to undo only a part"
        )

    def rollback(self) -> None:
        raise RelayError(
            "a consumer's handler must not roll back: raise an exception to undo everything;"
            " use begin_nested() to undo only a part"
        )


@functools.cache
def handler_session_class(chosen: SessionClass | None) -> type[Session]:
    """Mix ``HandlerSession`` into ``chosen``, or into its ``sync_session_class`` if it is an ``AsyncSession``."""
    base = chosen.sync_session_class if chosen is not None and issubclass(chosen, AsyncSession) else chosen
    if base is None or base is Session:
        return type(HandlerSession.__name__, (HandlerSession, GuardedSession), {})
    return type(base.__name__, (HandlerSession, base, GuardedSession), {})
