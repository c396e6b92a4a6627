"""Decides whether the next handler may use the same transaction, with no visible difference.

A savepoint separates what handlers write on one connection, and nothing else. So we do not try to imitate a commit or a
rollback. A handler shares only if its writes are all that it leaves behind:

| The session | What follows |
|---|---|
| has a listener for the begin or end of a transaction, or a class with its own lifecycle | No handler shares it. |
| or its connection was changed: ``info``, an attribute, a listener, an option | That handler is the last. |
| was changed by a handler that failed, so that a commit would show it | Everything is rolled back. |

A handler that has recorded an event is the last, so no other handler waits for a row lock while its channel is locked.
That also holds if it used another session on that connection, because recording sets an attribute of the connection.
"""

from __future__ import annotations

import gc
import operator
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine
from sqlalchemy.engine.events import ConnectionEvents
from sqlalchemy.event import RefCollection
from sqlalchemy.ext.asyncio import AsyncSession, async_session
from sqlalchemy.orm import Session, SessionEvents

from zzol_relay.base.database.listeners import has_foreign
from zzol_relay.base.database.sqlalchemy_private import count_connections
from zzol_relay.outbox.sessions import has_work_at_end

_AROUND_TRANSACTION = operator.attrgetter(
    "after_transaction_create",
    "after_begin",
    "before_commit",
    "after_commit",
    "after_rollback",
    "after_soft_rollback",
    "after_transaction_end",
)
_LIFECYCLE_METHODS = ("__init__", "get_bind", "close", "__exit__", "__aexit__")
"""A class that overrides one of these may keep a state for each transaction, or use several connections."""
_INTERNAL = frozenset(
    {name for name in (*dir(Session), *vars(Session())) if name.startswith("_")} | {"identity_map", "info", "dispatch"}
)
"""Attributes that SQLAlchemy itself sets while a session is in use."""
_IMMUTABLE = (str, bytes, int, float, type(None))


class NotUndoneError(Exception):
    """A handler has failed, and rolling back to its savepoint does not undo all that it has done."""


class _ConnectionState(NamedTuple):
    """What would also change the statements that follow a handler, or their commit."""

    connections: int
    options: object


class Sharing:
    """Watches one session and its ``connection``, from before its first handler."""

    def __init__(self, session: Session, connection: Connection) -> None:
        self._session = session
        self._connection = connection
        self._outer = async_session(session)
        has_plain_class = _is_plain(session, Session) and (self._outer is None or _is_plain(self._outer, AsyncSession))
        self._is_possible = has_plain_class and not self._is_listened_to()
        self._first_attributes = self._attributes()
        self._first_listeners = self._count_listeners()
        self._first_connection_state = self._connection_state()
        self._connection_info = connection.info
        self._first_connection_info = _snapshot(connection.info)

    def is_as_new(self) -> bool:
        """Whether the session is like that of a new transaction, apart from the objects that it has loaded."""
        if not self._is_possible or self._session.info or self._may_have_changed_connection_info():
            return False
        return (
            not has_work_at_end(self._session)
            and self._count_listeners() == self._first_listeners
            and self._connection_state() == self._first_connection_state
            and self._attributes() == self._first_attributes
        )

    def may_commit_after_failure(self) -> bool:
        """Whether a commit would save nothing of a handler that has failed, and notify none of its listeners."""
        return self._connection_state() == self._first_connection_state and not self._is_listened_to()

    def has_plain_begin(self) -> bool:
        """Whether no class or listener of the application has taken part in the begin of the transaction."""
        of_connection = self._connection.dispatch
        return self._is_possible and not has_foreign([of_connection.engine_connect, of_connection.begin])

    def listens_before_commit(self) -> bool:
        return has_foreign([self._session.dispatch.before_commit])

    def _may_have_changed_connection_info(self) -> bool:
        """Only a listener resets ``Connection.info`` between transactions. Without one, a commit would keep it too."""
        has_changed = _snapshot(self._connection_info) != self._first_connection_info
        return has_changed and _has_listeners_for_each_use(self._connection.engine)

    def _is_listened_to(self) -> bool:
        """The relay's own listeners do nothing unless the session has recorded events."""
        of_connection = self._connection.dispatch
        around = _AROUND_TRANSACTION(self._session.dispatch)
        return has_foreign([*around, of_connection.commit, of_connection.rollback])

    def _count_listeners(self) -> int:
        """How many listeners these two objects have, without those of their classes and their engine."""
        of_session = _events_in_use(self._session.dispatch, SessionEvents)
        of_connection = [each.local for each in _events_in_use(self._connection.dispatch, ConnectionEvents)]
        return sum([len(each.listeners) for each in of_session + of_connection])

    def _connection_state(self) -> _ConnectionState:
        connections = count_connections(self._session.get_transaction())
        return _ConnectionState(connections, self._connection.get_execution_options())

    def _attributes(self) -> list[tuple[str, int]]:
        """The attributes' names and the ids of their values, which may not be comparable themselves."""
        sessions = [self._session] if self._outer is None else [self._session, self._outer]
        found = [(name, id(value)) for each in sessions for name, value in vars(each).items() if name not in _INTERNAL]
        for name, value in vars(self._connection).items():
            if not name.startswith("_") and name != "dispatch":
                found.append((name, id(value)))
        return found


def _events_in_use(dispatch: object, events: type) -> list[Any]:
    """The listener collections that a dispatcher has created so far. Reading all by name would create over twenty."""
    in_slots = [each for each in gc.get_referents(dispatch) if isinstance(each, RefCollection)]
    if in_slots:
        return in_slots
    # Another version of SQLAlchemy may keep them elsewhere.
    return [getattr(dispatch, name) for name in vars(events) if not name.startswith("_") and name != "dispatch"]


def _snapshot(info: dict[Any, Any]) -> dict[Any, object]:
    return {key: _comparable(value) for key, value in info.items() if not str(key).startswith("zzol_relay.")}


def _comparable(value: object) -> object:
    """A stand-in for comparisons. A mutable value could hide a change, so its stand-in equals nothing."""
    if isinstance(value, _IMMUTABLE):
        return value
    is_empty_collection = type(value) in (dict, list, set) and not value
    return type(value) if is_empty_collection else object()


def _has_listeners_for_each_use(engine: Engine) -> bool:
    """Whether the application acts when a connection is taken, begins, or is returned. It may reset variables then."""
    of_pool = engine.pool.dispatch
    return has_foreign([of_pool.checkout, of_pool.checkin, of_pool.reset, engine.dispatch.begin])


def _is_plain(session: object, base: type) -> bool:
    return all(getattr(type(session), name, None) is getattr(base, name, None) for name in _LIFECYCLE_METHODS)
