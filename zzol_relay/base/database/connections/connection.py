"""The relay's own database connections.

The relay runs its own transactions on a separate pool, so that they and the application can't starve each other. It
connects the same way as the application's engine, with the same connect arguments, ``creator`` and ``do_connect``
listeners. TLS and rotating credentials therefore work without extra configuration.
"""

from __future__ import annotations

import functools
import math
import random
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, TypeVar

from sqlalchemy import Connection, Engine, Executable, create_engine, event, null, select
from sqlalchemy.engine import URL, ExceptionContext
from sqlalchemy.exc import DBAPIError, MissingGreenlet, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, NullPool, PoolResetState

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.errors import (
    StaysLockedError,
    error_code,
    has_bad_credentials,
    is_denied,
    is_lock_timeout,
    is_missing_column,
    is_missing_table,
    is_read_only,
    is_retryable,
)
from zzol_relay.base.database.connections.own.asyncio_login import (
    USE_SYNCHRONOUS_ENGINE,
    check_asyncmy,
    like_asyncio_driver,
)
from zzol_relay.base.database.connections.own.autocommit import TwoModePool, install_mode_switching, preferring
from zzol_relay.base.database.connections.own.limits import limits_of_relay
from zzol_relay.base.database.connections.own.login import (
    MODES,
    refuse_misread_ssl_disabled,
    with_mysqlclient,
    with_pymysql,
)
from zzol_relay.base.database.connections.own.lookups import Lookups
from zzol_relay.base.database.connections.own.outage_tracker import OutageTracker
from zzol_relay.base.database.connections.own.sockets import close_inherited, open_fork_safe
from zzol_relay.base.database.connections.url import read_url
from zzol_relay.base.database.dialect import ALL_ROWS, SQLITE_FUNCTIONS, utc_now
from zzol_relay.base.database.driver_private import check_encrypted_login, check_pymysql, set_timeouts, socket_of
from zzol_relay.base.database.early_tables import CONVERT_FIRST, has_early_tables
from zzol_relay.base.database.sqlalchemy_private import (
    check_sqlalchemy,
    connect_arguments,
    creator_call,
    custom_creator,
)
from zzol_relay.base.database.tables import shared_tables
from zzol_relay.base.effective_settings.rules import EffectiveSettings
from zzol_relay.base.errors import ConfigurationError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.reporting.masking import mask_url
from zzol_relay.base.telemetry import DeadlockRetried, Observer
from zzol_relay.base.untraced import untraced

_log = get_logger("zzol_relay.database")

T = TypeVar("T")

LOGIN_ADVICE = "zzol_login_advice"
"""Key in a pool entry's ``info``, where a ``do_connect`` listener leaves advice for the error of a refused login."""
_MAX_ATTEMPTS = 5
_COMMITTED = "zzol_committed"
"""Key in a connection's ``info``, set when the connection has just committed and needs no rollback at check-in."""
_LOGIN_TIMEOUT_SECONDS = 5.0
"""Timeout for each step of a login, unless the application's engine sets ``connect_timeout``."""
_DRIVERS = frozenset({"pymysql", "mysqldb", "aiomysql", "asyncmy"})
"""The tested drivers. Others differ in autocommit, timeouts and error numbers."""


class Database:
    """Runs the relay's own transactions at READ COMMITTED, on a pool of ``settings.database_pool`` connections.

    ``engine`` is the application's ``Engine`` or ``AsyncEngine``, or a URL. With an ``AsyncEngine``, the relay connects
    through PyMySQL. Raises ``ConfigurationError`` for an unsupported database or driver.

    In-memory SQLite is unsupported. ``allow_memory`` defers that error until the first use, so that tests can still
    construct the application.
    """

    def __init__(
        self,
        engine: Engine | AsyncEngine | str,
        settings: Settings,
        observe: Observer = lambda event: None,
        *,
        allow_memory: bool = False,
    ) -> None:
        check_sqlalchemy()
        self.tables = shared_tables(settings.table_prefix, settings.schema)
        self.source = engine.sync_engine if isinstance(engine, AsyncEngine) else engine
        self._observe = observe
        self._timeout = settings.database_timeout
        self.outage_tracker = OutageTracker()
        self.effective_settings = EffectiveSettings()
        """The deployment's effective settings, as this process last read them from this database."""
        self._dedicated: set[Any] = set()
        self._pooled: set[ConnectionPoolEntry] = set()
        url = read_url(self.source) if isinstance(self.source, str) else self.source.url
        self.is_sqlite = url.get_backend_name() == "sqlite"
        if not self.is_sqlite and url.get_backend_name() not in ("mysql", "mariadb"):
            raise ConfigurationError(
                f"the outbox needs MySQL 8.0+, MariaDB 10.6+ or a SQLite file, not {url.get_backend_name()!r}"
            )
        if reason := unsupported_driver(url):
            raise ConfigurationError(reason)
        self.is_in_memory = is_in_memory(url)
        if not allow_memory:
            self.refuse_memory()
        self.lookups: Lookups | None = None
        """None on SQLite, which has no gap locks to avoid."""
        self.engine = _sqlite_engine(url) if self.is_sqlite else self._mysql_engine(url, settings)
        if self.is_in_memory:
            event.listen(self.engine, "do_connect", lambda *arguments: self.refuse_memory())

    def refuse_memory(self) -> None:
        if self.is_in_memory:
            raise ConfigurationError("SQLite must be a file: the relay's threads need connections of their own")

    def _mysql_engine(self, url: URL, settings: Settings) -> Engine:
        sync_url = url.set(drivername="mysql+pymysql") if url.get_dialect().is_async else url
        try:
            source = create_engine(sync_url) if isinstance(self.source, str) else self.source
        except ModuleNotFoundError as error:
            raise ConfigurationError(
                f"database_url: the driver of '{url.drivername}://' is not installed ({error.name}); install it, or"
                " use PyMySQL, which comes with the relay: 'mysql+pymysql://'"
            ) from None
        creator = connector(source, settings.database_timeout, is_given=source is self.source)
        self.lookups = Lookups(sync_url, creator, self._prepare, settings.database_timeout)
        engine = create_engine(
            sync_url,
            creator=creator,
            isolation_level="READ COMMITTED",
            poolclass=TwoModePool,
            pool_size=settings.database_pool,
            max_overflow=0,
            pool_timeout=settings.database_timeout,
            # Without recycling, connections that never write would stay on the old primary after a failover.
            pool_recycle=60,
            pool_reset_on_return=None,
            # Keep payloads out of logs.
            hide_parameters=True,
        )
        install_mode_switching(engine)
        event.listen(engine, "reset", _roll_back_unless_committed)
        event.listen(engine, "handle_error", _leave_read_only_server)
        # Run before SQLAlchemy's own listener, which reads sql_mode on first connect to decide how to quote names.
        event.listen(engine, "connect", self._prepare, insert=True)
        # This listener comes last, because the pool discards a new entry if an earlier listener fails.
        event.listen(engine, "connect", lambda connection, entry: self._pooled.add(entry))
        return engine

    def _prepare(self, connection: Any, entry: ConnectionPoolEntry) -> None:
        if getattr(connection, "character_set_name", lambda: "utf8mb4")() != "utf8mb4":
            connection.set_character_set("utf8mb4")
        with connection.cursor() as cursor:
            cursor.execute(
                "SET SESSION time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',"
                # With sql_safe_updates, MariaDB refuses even the cleanup's DELETE by primary key.
                f" sql_safe_updates = 0, sql_select_limit = {ALL_ROWS}, autocommit = 0, completion_type = 0,"
                f" {limits_of_relay(self._timeout)}"
            )

    @property
    def url(self) -> URL:
        """The URL that the relay connects to. ``str()`` masks the password."""
        return self.engine.url

    def run(self, operation: str, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in a transaction, making up to five attempts on a deadlock or lock timeout.

        ``work`` must therefore be safe to repeat. ``operation`` labels the transaction in logs and metrics. Raises
        ``SchemaError`` if the tables are missing or need converting, and ``StaysLockedError`` if the last attempt hits
        a lock timeout. Other errors propagate unchanged.
        """
        return self._retry(operation, work, autocommit=False)

    def run_autocommit(self, operation: str, work: Callable[[Connection], T]) -> T:
        """Like ``run``, but for work that doesn't need a transaction: non-locking reads, or a single write.

        The statements may run in autocommit mode, which saves the round trip for COMMIT.
        """
        return self._retry(operation, work, autocommit=True)

    def _retry(self, operation: str, work: Callable[[Connection], T], *, autocommit: bool) -> T:
        for attempt in range(1, _MAX_ATTEMPTS + 1):
            try:
                return self._transact(work, autocommit=autocommit)
            except SQLAlchemyError as error:
                if is_denied(error):
                    self._replace_connections()
                if (is_missing_table(error) or is_missing_column(error)) and self._is_early():
                    raise SchemaError(CONVERT_FIRST) from error
                if is_missing_table(error):
                    raise self.not_migrated() from error
                if attempt == _MAX_ATTEMPTS and isinstance(error, DBAPIError) and is_lock_timeout(error):
                    raise StaysLockedError.of(error) from error
                if not is_retryable(error) or attempt == _MAX_ATTEMPTS:
                    raise
                self._observe(DeadlockRetried(operation))
                _log.info(
                    "retrying a transaction after a conflict with another transaction",
                    extra={"operation": operation, "attempt": attempt, "code": error_code(error)},
                )
                time.sleep(random.uniform(0.001, 0.01) * attempt)
        raise AssertionError("unreachable")

    def _replace_connections(self) -> None:
        """Reopen each pooled connection before its next use. Open transactions continue."""
        for entry in self._pooled.copy():
            entry.invalidate(soft=True)

    def _connect(self, *, autocommit: bool) -> Connection:
        with preferring(autocommit=autocommit):
            return self.engine.connect()

    def _transact(self, work: Callable[[Connection], T], *, autocommit: bool) -> T:
        with untraced(), self.outage_tracker.tracking(), self._connect(autocommit=autocommit) as connection:
            with connection.begin():
                result = work(connection)
            if not connection.invalidated:
                connection.info[_COMMITTED] = True
        return result

    def read(self, operation: str, statement: Executable) -> Sequence[Any]:
        """Execute one statement and return its rows. See ``run`` for retries and errors."""
        return self.run_autocommit(operation, lambda connection: connection.execute(statement).all())

    def now(self) -> datetime:
        """Return the database's current time as a naive UTC datetime."""
        now: datetime = self.run("now", lambda connection: connection.execute(select(utc_now())).scalar_one())
        return now

    def schema_fault(self) -> str | None:
        """Return an error message if a table or column that this release needs is missing, otherwise None.

        This queries the tables instead of comparing revisions, so that a newer release's schema also passes.
        """

        def read_no_rows(connection: Connection) -> None:
            for table in self.tables.metadata.sorted_tables:
                try:
                    # Selecting the columns would make the driver parse a description of each.
                    connection.execute(select(null()).select_from(table).order_by(*table.c).limit(0))
                except DBAPIError as error:
                    # Not every role may read every table.
                    if not is_denied(error):
                        raise

        try:
            self.run("schema", read_no_rows)
        except SchemaError as error:
            return str(error)
        except DBAPIError as error:
            if is_missing_column(error):
                return "the relay's tables are of an older release; run 'zzol-relay migrate'"
            raise
        return None

    def not_migrated(self) -> SchemaError:
        """Build the error to raise when a table is missing."""
        url = self.url.set(database=self.tables.metadata.schema) if not self.is_sqlite else self.url
        return SchemaError(f"the relay's tables are not in {mask_url(str(url))}; run 'zzol-relay migrate'")

    def _is_early(self) -> bool:
        with untraced(), suppress(SQLAlchemyError), self.engine.connect() as connection:
            return has_early_tables(connection, self.tables.prefix, self.tables.metadata.schema)
        return False

    def open_dedicated(self) -> Any:
        """Return a raw driver connection that doesn't count against the pool. Close it with ``close_dedicated``."""
        pooled = self.engine.raw_connection()
        self._dedicated.add(pooled.dbapi_connection)
        pooled.detach()
        return pooled.dbapi_connection

    def close_dedicated(self, connection: Any) -> None:
        try:
            self._dedicated.remove(connection)
        except KeyError:
            return
        # close() raises if an earlier error has already closed the connection.
        with suppress(connection.Error):
            connection.close()

    def dispose(self) -> None:
        """Close the idle connections."""
        self._pooled.clear()
        self.engine.dispose()
        if self.lookups is not None:
            self.lookups.dispose()

    def abandon(self) -> None:
        """Call this in a forked child: drop the parent's connections without telling the server."""
        # The at-fork hook normally does this, but doesn't run if C code forks without notifying Python.
        close_inherited()
        self._pooled.clear()
        self.engine.dispose(close=False)
        if self.lookups is not None:
            self.lookups.dispose(close=False)


def unsupported_driver(url: URL) -> str | None:
    """Return an error message if the URL's driver is unsupported, otherwise None."""
    driver = url.get_driver_name()
    # Suggest URLs with the same dialect, because applications may branch on engine.name.
    dialect = url.get_backend_name()
    if driver in _DRIVERS or dialect == "sqlite":
        return None
    return (
        f"the database driver {driver!r} is not supported: use {dialect}+pymysql:// or {dialect}+mysqldb://, and with"
        f" asyncio {dialect}+asyncmy:// or {dialect}+aiomysql://"
    )


def database_identity(source: Engine | str) -> tuple[object, ...]:
    """Return a key for comparing whether two engines or URLs point to the same database."""
    url = read_url(source) if isinstance(source, str) else source.url
    backend = "mysql" if url.get_backend_name() == "mariadb" else url.get_backend_name()
    host = None if backend == "sqlite" else url.host or "localhost"
    port = url.port or (3306 if backend == "mysql" else None)
    # An engine with a custom creator may have an empty URL, in which case the creator identifies the database.
    creator = None if isinstance(source, str) or url.host or url.database else custom_creator(source)
    return (backend, host, port, url.database, url.query.get("unix_socket"), creator)


class _Socket(socket.socket):
    """Skips redundant ``settimeout`` calls. PyMySQL makes one for each row, and each releases the GIL."""

    __slots__ = ()

    def settimeout(self, value: float | None) -> None:
        if value != self.gettimeout():
            super().settimeout(value)


def connector(engine: Engine, timeout: float, *, is_given: bool = False) -> Callable[[Any], Any]:
    """Return a ``creator`` that connects the way ``engine`` does, with read and write timeouts of ``timeout`` seconds.

    By default, drivers wait forever if a server accepts a connection and then stops responding. Raises
    ``ConfigurationError`` for an asyncio engine that can't connect without an event loop.

    ``is_given`` means that the engine is the application's, so a password is encoded as its driver would encode it.
    """
    open_connection = _opener(engine, timeout, is_given)

    def connect(entry: Any) -> Any:
        try:
            connection = open_fork_safe(lambda: open_connection(entry))
        except MissingGreenlet as error:
            raise MissingGreenlet(
                "a do_connect listener or password_creator of this engine awaits something or opens an asyncio"
                f" connection, which the relay's threads cannot do; {USE_SYNCHRONOUS_ENGINE}"
            ) from error
        # Replace the shorter timeouts used during login.
        set_timeouts(connection, timeout)
        found = socket_of(connection)
        # Don't compare with socket.socket, which gevent may have patched since this module was imported.
        if type(found) is _Socket.__base__:
            found.__class__ = _Socket
        return connection

    return connect


def _opener(engine: Engine, timeout: float, is_given: bool) -> Callable[[Any], Any]:
    dialect = engine.dialect
    uses_pymysql = dialect.is_async or dialect.loaded_dbapi.__name__ == "pymysql"
    if uses_pymysql:
        check_pymysql()
    if custom_creator(engine) is not None:
        if dialect.is_async:
            raise ConfigurationError(
                "the relay's threads cannot get connections from an AsyncEngine with a creator of its own;"
                f" {USE_SYNCHRONOUS_ENGINE}"
            )
        return creator_call(engine)
    engine_arguments, engine_keywords = connect_arguments(engine)
    if uses_pymysql and engine_keywords.get("ssl_mode") in MODES[2:]:
        check_encrypted_login()
    if uses_pymysql:
        refuse_misread_ssl_disabled(engine_keywords)
    if dialect.driver == "asyncmy":
        check_asyncmy(engine_keywords)

    def connect(entry: Any) -> Any:
        arguments = list(engine_arguments)
        keywords = dict(engine_keywords)
        # A listener may set a new password for each connection, or open the connection itself.
        for listener in dialect.dispatch.do_connect:
            connection = listener(dialect, entry, arguments, keywords)
            if connection is not None and dialect.is_async:
                raise ConfigurationError(
                    "a do_connect listener of this AsyncEngine opens connections itself, which the relay's threads"
                    f" cannot use; {USE_SYNCHRONOUS_ENGINE}"
                )
            if connection is not None:
                return connection
        if is_given and uses_pymysql and isinstance(keywords.get("password"), str):
            with suppress(UnicodeEncodeError):
                keywords["password"] = keywords["password"].encode("latin-1")
        if dialect.is_async:
            return like_asyncio_driver(dialect.driver, _with_timeouts(keywords, "pymysql", timeout))
        login = with_pymysql if dialect.driver == "pymysql" else with_mysqlclient
        keywords = _with_timeouts(keywords, dialect.driver, timeout)
        try:
            return login(functools.partial(dialect.connect, *arguments), keywords)
        except dialect.loaded_dbapi.OperationalError as error:
            if has_bad_credentials(error) and LOGIN_ADVICE in entry.info:
                error.args = (error.args[0], f"{error.args[-1]}; {entry.info[LOGIN_ADVICE]}")
            raise

    return connect


def _with_timeouts(keywords: dict[str, Any], driver: str, timeout: float) -> dict[str, Any]:
    if driver not in ("pymysql", "mysqldb"):
        return keywords
    login = keywords.get("connect_timeout") or _LOGIN_TIMEOUT_SECONDS
    # PyMySQL's connect_timeout covers only the TCP handshake, so the read and write timeouts must bound the login.
    # mysqlclient's covers the whole login, but its read and write timeouts can't be changed after connecting.
    step = login if driver == "pymysql" else math.ceil(timeout)
    return {**keywords, "connect_timeout": math.ceil(login), "read_timeout": step, "write_timeout": step}


def is_in_memory(url: URL) -> bool:
    """Return whether the URL points to an in-memory SQLite database."""
    is_sqlite = url.get_backend_name() == "sqlite"
    return is_sqlite and (url.database in (None, "", ":memory:") or "mode=memory" in str(url))


def _sqlite_engine(url: URL) -> Engine:
    engine = create_engine(
        url.set(drivername="sqlite"), connect_args={"timeout": 15}, poolclass=NullPool, hide_parameters=True
    )

    def prepare(connection: Any, entry: Any) -> None:
        try:
            connection.execute("PRAGMA journal_mode=WAL")
        except connection.OperationalError as error:
            # The switch doesn't wait for another writer. It isn't urgent, so leave it to the next connection.
            if not error.sqlite_errorname.startswith("SQLITE_BUSY"):
                raise
        connection.execute("PRAGMA synchronous=NORMAL")
        for name, function in SQLITE_FUNCTIONS.items():
            connection.create_function(name, -1, function)
        # The driver must not begin transactions itself: they would not be IMMEDIATE.
        connection.isolation_level = None

    def begin(connection: Connection) -> None:
        # Take the write lock up front. Otherwise a transaction that starts with a read fails at its first write if
        # another transaction has written in between.
        connection.exec_driver_sql("BEGIN IMMEDIATE")

    event.listen(engine, "connect", prepare)
    event.listen(engine, "begin", begin)
    return engine


def _roll_back_unless_committed(connection: Any, entry: ConnectionPoolEntry | None, state: PoolResetState) -> None:
    """Roll back a connection that is returning to the pool, unless it has just committed.

    The pool's default reset also rolls back after a commit, which wastes a third of a short transaction's round trips.
    """
    # A detached connection has no pool entry.
    has_committed = entry is not None and entry.info.pop(_COMMITTED, False)
    if not has_committed and not state.transaction_was_reset:
        connection.rollback()


def _leave_read_only_server(context: ExceptionContext) -> None:
    if is_read_only(context.original_exception):
        # Reporting a disconnect makes SQLAlchemy replace this connection and all others currently in the pool.
        context.is_disconnect = True
