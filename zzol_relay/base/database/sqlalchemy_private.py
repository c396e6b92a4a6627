"""Access to private SQLAlchemy APIs that have no public equivalent. See ``base/private_access.py`` for the rules."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine
from sqlalchemy.engine.default import DefaultDialect
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection, QueuePool

from zzol_relay.base.database.listeners import has_foreign
from zzol_relay.base.private_access import is_mock, is_original, require, unsupported

if TYPE_CHECKING:
    from sqlalchemy.orm import InstanceState, Session, SessionTransaction

_LIBRARY = "SQLAlchemy"


def check_sqlalchemy() -> None:
    """Fail early with ``ConfigurationError`` if SQLAlchemy lacks a private attribute that transactions will need."""
    from sqlalchemy.orm import ClassManager, InstanceState, SessionTransaction
    from sqlalchemy.orm.session import Session

    if is_original("sqlalchemy", Session):
        _check_session(Session)
    _check_attributes(SessionTransaction, "_new", "_dirty", "_deleted", "_key_switches", "_connections")
    _check_attributes(InstanceState, "_expire")
    _check_attributes(Connection, "_execution_options", "_has_events", "_join", "_echo", "_handle_dbapi_exception")
    _check_attributes(Engine, "_has_events")
    _check_attributes(QueuePool, "_max_overflow")
    _check_attributes(DefaultDialect, "_on_connect_isolation_level")
    # Payload serialization needs _sa_instance_state to detect ORM objects and apply their models' masking.
    if is_original("sqlalchemy", ClassManager) and getattr(ClassManager, "STATE_ATTR", None) != "_sa_instance_state":
        raise unsupported(_LIBRARY, "_sa_instance_state")
    for interface, name in ((PoolProxiedConnection, "_connection_record"), (ConnectionPoolEntry, "finalize_callback")):
        if is_original("sqlalchemy", interface) and not any(hasattr(each, name) for each in interface.__subclasses__()):
            raise unsupported(_LIBRARY, name)


@functools.cache
def _check_attributes(cls: Any, *names: str) -> None:
    """Check that the class defines each name, or that one of its methods uses it.

    Inspecting an instance would be more direct, but creating one calls the application's event listeners.
    """
    if not is_original("sqlalchemy", cls):
        return
    methods = [inspect.unwrap(each) for each in vars(cls).values() if inspect.isfunction(each)]
    used = {name for method in methods if inspect.isfunction(method) for name in method.__code__.co_names}
    for name in names:
        if name not in used and not hasattr(cls, name):
            raise unsupported(_LIBRARY, name)


@functools.cache
def _check_session(create: Callable[[], Session]) -> None:
    session = create()
    require(_LIBRARY, session, "_flushing")
    if not hasattr(session, "binds"):
        require(_LIBRARY, session, "_Session__binds")


# Engines and pools


def custom_creator(engine: Engine) -> Callable[..., Any] | None:
    """Return the custom ``creator`` that the application passed to its engine, or None."""
    require(_LIBRARY, engine.pool, "_creator")
    creator: Callable[..., Any] = engine.pool._creator
    return None if getattr(creator, "__module__", None) == "sqlalchemy.engine.create" else creator


def creator_call(engine: Engine) -> Callable[[Any], Any]:
    """Return a function that takes a pool entry and calls the engine's creator the same way the pool does."""
    require(_LIBRARY, engine.pool, "_invoke_creator")
    return lambda entry: engine.pool._invoke_creator(entry)


def connect_arguments(engine: Engine) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the positional and keyword arguments that an engine without a custom creator passes to its driver.

    SQLAlchemy stores them only in the closure of its default creator.
    """
    closure = inspect.getclosurevars(engine.pool._creator).nonlocals
    try:
        # A patch release of 2.0 renamed the variable.
        return closure["cargs" if "cargs" in closure else "cargs_tup"], closure["cparams"]
    except KeyError as error:
        raise unsupported(_LIBRARY, error.args[0]) from None


def max_overflow(pool: QueuePool) -> int:
    """Return the pool's overflow limit (negative if unlimited)."""
    return 0 if is_mock(pool) else pool._max_overflow


def level_of_engine(dialect: Dialect) -> str | None:
    """Return the ``isolation_level`` passed to ``create_engine()``, or None if it's unset."""
    return dialect._on_connect_isolation_level


def call_at_checkin(connection: Connection, callback: Callable[[Any], object]) -> None:
    """Call ``callback`` with the driver connection at check-in. Callbacks run in reverse order of registration."""
    pooled: Any = connection.connection
    pooled._connection_record.finalize_callback.append(callback)


def replace_execution_options(connection: Connection, options: Mapping[str, Any]) -> None:
    """Give the connection back ``options``, an earlier result of ``get_execution_options()``.

    The public API can't remove an option.
    """
    vars(connection)["_execution_options"] = options


def is_observed(connection: Connection) -> bool:
    """Return whether a log or one of the application's listeners might see the connection's statements."""
    of_dialect = connection.dialect.dispatch
    if connection._echo or of_dialect.do_execute or of_dialect.do_execute_no_params:
        return True
    names = ("before_execute", "after_execute", "before_cursor_execute", "after_cursor_execute")
    return is_listened_to(connection, *names)


def is_listened_to(connection: Connection, *names: str) -> bool:
    """Return whether the application listens to any of these events of the connection."""
    # SQLAlchemy makes the same test before it fires an event. Looking one up on a new connection is slow.
    has_events = connection._has_events or connection.engine._has_events
    return has_events and has_foreign(getattr(connection.dispatch, name) for name in names)


def raise_as_sqlalchemy(connection: Connection, error: BaseException, statement: str, cursor: Any) -> NoReturn:
    """Treat a driver's error as if SQLAlchemy had run the statement: tell listeners, invalidate if needed, and wrap."""
    connection._handle_dbapi_exception(error, statement, None, cursor, None)


def begin_without_events(engine: Engine, pooled: PoolProxiedConnection) -> Connection:
    """Return a connection in a transaction, without firing ``engine_connect`` or ``begin``. Later events do fire."""
    connection = Connection(engine, pooled, _has_events=False)
    connection.begin()
    connection.dispatch = connection.dispatch._join(engine.dispatch)
    return connection


# Sessions


def session_binds(session: Session) -> Mapping[Any, Engine | Connection]:
    """Return the session's per-model and per-table binds, which are public only since SQLAlchemy 2.1."""
    binds: Mapping[Any, Any] | None = getattr(session, "_Session__binds", None)
    return session.binds if binds is None else binds


def is_flushing(session: Session) -> bool:
    return session._flushing


@contextmanager
def as_if_flushing(session: Session) -> Iterator[None]:
    """Temporarily set ``_flushing``, which routing sessions use to detect writes (as in SQLAlchemy's documentation)."""
    was_flushing = session._flushing
    session._flushing = True
    try:
        yield
    finally:
        session._flushing = was_flushing


def connections_version(transaction: SessionTransaction | None) -> int:
    """Return a number that increases whenever a connection joins the transaction. It isn't an exact count."""
    return 0 if transaction is None else len(transaction._connections)


def connections_of(session: Session) -> list[Connection]:
    """Return the usable connections that the Session's transaction has joined, or that the Session was given."""
    transaction = session.get_transaction()
    joined = () if transaction is None else transaction._connections
    binds = {*joined, session.bind, *session_binds(session).values()}
    return [each for each in binds if isinstance(each, Connection) and not each.closed and not each.invalidated]


def is_committed_by(transaction: SessionTransaction, connection: Connection) -> bool:
    """Return whether the Session's commit ends the connection's transaction, which may instead be an outer one."""
    _, joined, should_commit, _ = transaction._connections[connection]
    return should_commit and joined is connection.get_transaction()


class FlushedStates(NamedTuple):
    """Live views of what a transaction has flushed, keyed by ``InstanceState``."""

    inserted: WeakKeyDictionary[Any, Any]
    updated: WeakKeyDictionary[Any, Any]
    deleted: WeakKeyDictionary[Any, Any]
    old_keys: WeakKeyDictionary[Any, Any]
    """The old and new identity key of each object whose primary key has changed."""


def flushed_states(transaction: SessionTransaction) -> FlushedStates:
    """Return the records that SQLAlchemy keeps for a rollback."""
    return FlushedStates(transaction._new, transaction._dirty, transaction._deleted, transaction._key_switches)


def expire_detached(state: InstanceState[Any]) -> None:
    """Expire an object that belongs to no session."""
    state._expire(state.dict, set())


def check_commit_preparation() -> None:
    from sqlalchemy.orm import SessionTransaction

    if is_original("sqlalchemy", SessionTransaction):
        require(_LIBRARY, SessionTransaction, "_prepare_impl")


def wrap_commit_preparation(transaction: SessionTransaction, decorator: Callable[[Any], Any]) -> None:
    """Wrap the first step of ``commit()``, which calls the listeners and flushes. See ``check_commit_preparation``.

    For a session with several connections, SQLAlchemy fires no event between that step and the first ``COMMIT``.
    """
    vars(transaction)["_prepare_impl"] = decorator(transaction._prepare_impl)
