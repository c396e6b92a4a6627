"""The private parts of SQLAlchemy that have no public equivalent. ``base/private_access.py`` has the rule."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Dialect, Engine
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, QueuePool

from zzol_relay.base.private_access import is_original, require, unsupported

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, SessionTransaction

_LIBRARY = "SQLAlchemy"


def check_sqlalchemy() -> None:
    """Raise ``ConfigurationError`` now for a name that a transaction would miss later."""
    from sqlalchemy.orm import ClassManager
    from sqlalchemy.orm.session import Session

    if is_original("sqlalchemy", Session):
        _check_session(Session)
    # Rows are recognised by it. One that is not would skip the masks of its model.
    if is_original("sqlalchemy", ClassManager) and getattr(ClassManager, "STATE_ATTR", None) != "_sa_instance_state":
        raise unsupported(_LIBRARY, "_sa_instance_state")
    for interface, name in ((PoolProxiedConnection, "_connection_record"), (ConnectionPoolEntry, "finalize_callback")):
        if is_original("sqlalchemy", interface) and not any(hasattr(each, name) for each in interface.__subclasses__()):
            raise unsupported(_LIBRARY, name)


@functools.cache
def _check_session(create: Callable[[], Session]) -> None:
    session = create()
    require(_LIBRARY, session, "_flushing")
    if not hasattr(session, "binds"):
        require(_LIBRARY, session, "_Session__binds")


# Engines and pools


def own_creator(engine: Engine) -> Callable[..., Any] | None:
    """The ``creator`` that the application gave its engine; None if it gave none."""
    require(_LIBRARY, engine.pool, "_creator")
    creator: Callable[..., Any] = engine.pool._creator
    return None if getattr(creator, "__module__", None) == "sqlalchemy.engine.create" else creator


def creator_call(engine: Engine) -> Callable[[Any], Any]:
    """A function that takes a pool's entry, and calls the engine's creator as its pool does."""
    require(_LIBRARY, engine.pool, "_invoke_creator")
    return lambda entry: engine.pool._invoke_creator(entry)


def connect_arguments(engine: Engine) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """What an engine without ``own_creator`` passes to its driver. This is only in the closure of its creator."""
    closure = inspect.getclosurevars(engine.pool._creator).nonlocals
    try:
        # A patch release of 2.0 renamed the variable.
        return closure["cargs" if "cargs" in closure else "cargs_tup"], closure["cparams"]
    except KeyError as error:
        raise unsupported(_LIBRARY, error.args[0]) from None


def max_overflow(pool: QueuePool) -> int:
    """Negative for no limit. If it is unknown, 0 leaves the relay a smaller share of the pool."""
    return getattr(pool, "_max_overflow", 0)


def level_of_engine(dialect: Dialect) -> str | None:
    """The ``isolation_level`` of ``create_engine()``. None costs a round trip."""
    return getattr(dialect, "_on_connect_isolation_level", None)


def call_at_checkin(connection: Connection, callback: Callable[[Any], object]) -> None:
    """The pool calls these with the driver's connection, the last one first."""
    pooled: Any = connection.connection
    pooled._connection_record.finalize_callback.append(callback)


# Sessions


def session_binds(session: Session) -> Mapping[Any, Engine | Connection]:
    """The session's binds for single models and tables. They are public from 2.1."""
    binds: Mapping[Any, Any] | None = getattr(session, "_Session__binds", None)
    return session.binds if binds is None else binds


def is_flushing(session: Session) -> bool:
    return session._flushing


@contextmanager
def as_if_flushing(session: Session) -> Iterator[None]:
    """Routing sessions tell a write from a read by this flag, as SQLAlchemy's manual shows it."""
    was_flushing = session._flushing
    session._flushing = True
    try:
        yield
    finally:
        session._flushing = was_flushing


def count_connections(transaction: SessionTransaction | None) -> int:
    """A number that grows with each further connection. They are public from 2.1.7."""
    if transaction is None:
        return 0
    public = getattr(transaction, "connections", None)
    return len(transaction._connections if public is None else public)


def check_commit_preparation() -> None:
    from sqlalchemy.orm import SessionTransaction

    if is_original("sqlalchemy", SessionTransaction):
        require(_LIBRARY, SessionTransaction, "_prepare_impl")


def wrap_commit_preparation(transaction: SessionTransaction, decorator: Callable[[Any], Any]) -> None:
    """Wrap the first step of ``commit()``, which calls the listeners and flushes. See ``check_commit_preparation``.

    SQLAlchemy has no event between that step and the first ``COMMIT`` of a session with several connections.
    """
    vars(transaction)["_prepare_impl"] = decorator(transaction._prepare_impl)
