"""Make the server end a handler's transaction if its process freezes or vanishes, which releases its locks.

| The connection | Extra statements per transaction |
|---|---|
| already has idle timeouts of at most ten minutes | 0: the application's own limit applies, unchanged |
| belongs to the engine that the relay made from a URL | 0: it keeps the limit |
| is any other | 2: the limit is set, and restored when the connection returns to the application's pool |

A connection's own timeouts are read at its first transaction, and again after a command that may have changed them.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.util import greenlet_spawn

from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.database.connections.application.before_command import (
    Work,
    command_hook,
    is_mysqlclient,
    would_discard_rows,
)
from zzol_relay.base.database.connections.application.statement_effects import KEEPALIVE, may_set_idle_timeout
from zzol_relay.base.database.connections.own.limits import ONLY_FOR_HANDLERS
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.consumers.sql.driver import send_to_driver

IDLE_LIMIT_SECONDS = 600
_PING_INTERVAL_SECONDS = 120.0

_IS_SET = "zzol_relay.has_idle_limit"
_WATCH = "zzol_relay.command_watch"
_TIMEOUTS = (
    "wait_timeout",
    # Inside a transaction, MariaDB prefers these unless they are 0. MySQL doesn't have them.
    "idle_transaction_timeout",
    "idle_write_transaction_timeout",
    "idle_readonly_transaction_timeout",
)
_SELECT_TIMEOUTS = f"SELECT @@SESSION.wait_timeout /*M! , @@SESSION.{', @@SESSION.'.join(_TIMEOUTS[1:])} */"


class IdleLimit:
    """Lowers the idle timeouts for the connection's open transaction. Callers must prevent concurrent statements."""

    def __init__(self, connection: Connection) -> None:
        self._info = info = connection.info
        self._driver: Any = connection.connection.dbapi_connection
        self._driver_error = connection.dialect.loaded_dbapi.Error
        self._ping_lock = threading.RLock()
        self._async_lock = asyncio.Lock() if connection.dialect.is_async else None
        if self.is_set or connection.dialect.name == "sqlite" or _has_unbuffered_cursors(connection):
            return
        is_shared = not connection.get_execution_options().get(ONLY_FOR_HANDLERS)
        hook = command_hook(connection)
        if hook is None and is_shared:
            return
        if _WATCH not in info:
            info[_WATCH] = _CommandWatch()
            if hook is not None:
                hook.add(info[_WATCH])
        watch: _CommandWatch = info[_WATCH]
        watch.read_timeouts(connection, None if hook is None else hook.session_id())
        if not watch.lowering:
            return
        watch.lower_timeouts(connection)
        info[_IS_SET] = True
        if is_shared:
            call_at_checkin(connection, lambda driver: self.lift())

    @property
    def is_set(self) -> bool:
        return _IS_SET in self._info

    def lift(self, through: Connection | None = None) -> None:
        """Restore the connection's own timeouts. A command hook must send this ``through`` its connection."""
        if not self._info.pop(_IS_SET, False):
            return
        statement = self._info[_WATCH].restoring
        if through is None:
            self._send(statement)
            return
        try:
            with self._excluding_other_tasks():
                through.exec_driver_sql(statement)
        except asyncio.CancelledError:
            self._info[_IS_SET] = True
            raise

    def ping(self) -> None:
        """Restart the server's idle timer, unless the handler has found an unnoticed way to stream rows."""
        with self._excluding_other_tasks():
            if self.is_set and not would_discard_rows(getattr(self._driver, "driver_connection", self._driver)):
                with _making_threads_wait(self._driver, self._ping_lock):
                    self._send(KEEPALIVE)

    @contextmanager
    def _excluding_other_tasks(self) -> Iterator[None]:
        """Keep a ping and a command hook apart. SQLAlchemy doesn't, because the hook has an adapter of its own."""
        if self._async_lock is not None:
            await_(self._async_lock.acquire())
        try:
            yield
        finally:
            if self._async_lock is not None:
                self._async_lock.release()

    def _send(self, statement: str) -> None:
        # These statements fail only if the connection is lost, which its next user will notice.
        with suppress(self._driver_error):
            cursor = self._driver.cursor()
            cursor.execute(statement)
            cursor.close()


class Keepalive:
    """Pings the connections of slow handlers, so that the limit ends only the transactions of a frozen process.

    It calls each function that stays in ``pings`` for a whole interval. Any thread may change that set.
    """

    def __init__(self, *, is_async: bool) -> None:
        self.pings: set[Callable[[], None]] = set()
        self._is_async = is_async
        self._seen: set[Callable[[], None]] = set()
        self._tasks = TaskSet()
        self._threads: ResilientExecutor | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, concurrency: int) -> None:
        if not self._is_async:
            # One thread for each transaction, so that an unresponsive connection doesn't delay the others' pings.
            self._threads = ResilientExecutor("consumer-keepalive", concurrency)
        self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_PING_INTERVAL_SECONDS, self._tick)
        current = self.pings.copy()
        slow = current & self._seen
        self._seen = current
        for ping in slow:
            if self._threads is None:
                self._tasks.start(greenlet_spawn(ping), name="zzol-relay-keepalive")
            else:
                self._threads.submit(ping)


class _CommandWatch:
    """Stays with its connection, because another thread may be using that by the time a transaction has ended."""

    rank = "~"
    """After the unwritten events, whose listener then knows that it is in the middle of a command."""

    def __init__(self) -> None:
        self.listener: Callable[[], Callable[[str | bytes], Work | None] | None] = lambda: None
        self.lowering = ""
        """The statement that sets the limit, or an empty string if the connection's own timeouts are short enough."""
        self.restoring = ""
        self._is_current = False
        self._session_id: int | None = None

    def read_timeouts(self, connection: Connection, session_id: int | None) -> None:
        """Update ``lowering`` and ``restoring`` if the timeouts may have changed, or the driver has reconnected."""
        if self._is_current and session_id == self._session_id:
            return
        values = map(int, connection.exec_driver_sql(_SELECT_TIMEOUTS).one())
        too_long = {name: value for name, value in zip(_TIMEOUTS, values, strict=False) if value > IDLE_LIMIT_SECONDS}
        self.lowering = _set_statement(dict.fromkeys(too_long, IDLE_LIMIT_SECONDS))
        self.restoring = _set_statement(too_long)
        self._is_current = True
        self._session_id = session_id

    def lower_timeouts(self, connection: Connection) -> None:
        send_to_driver(connection, self.lowering)
        # Only the sender can tell this statement from the application's, which may have the same text.
        self._is_current = True

    def before_command(self, sql: str | bytes) -> Work | None:
        if may_set_idle_timeout(sql):
            text = sql if isinstance(sql, str) else sql.decode(errors="replace")
            if text != self.restoring:
                self._is_current = False
        listener = self.listener()
        return None if listener is None else listener(sql)


def _set_statement(timeouts: dict[str, int]) -> str:
    assignments = ", ".join(f"{name} = {seconds}" for name, seconds in timeouts.items())
    return f"SET SESSION {assignments}" if timeouts else ""


def watch_commands(connection: Connection, listener: Callable[[str | bytes], Work | None]) -> bool:
    """Tell a method, instead of the previous one, about the driver's commands. Return False if that's impossible.

    The limit must be set.
    """
    connection.info[_WATCH].listener = weakref.WeakMethod(listener)
    return command_hook(connection) is not None


@contextmanager
def _making_threads_wait(driver: Any, lock: threading.RLock) -> Iterator[None]:
    """Make other threads' calls wait for the block. During a statement, mysqlclient refuses even ``thread_id()``."""
    # Tracing libraries wrap the connection in a transparent proxy.
    driver = inspect.unwrap(driver)
    if not is_mysqlclient(driver):
        yield
        return

    def call(method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with lock:
            return method(*arguments, **keywords)

    written_in_c = [name for name, _ in inspect.getmembers(type(driver), inspect.ismethoddescriptor)]
    waiting = {name: functools.partial(call, getattr(driver, name)) for name in written_in_c if name[0] != "_"}
    overrides = vars(driver)
    with lock:
        try:
            # Leave the overrides of others, such as the command hook, in place.
            for name, method in waiting.items():
                overrides.setdefault(name, method)
            yield
        finally:
            for name, method in waiting.items():
                if overrides.get(name) is method:
                    del overrides[name]


def _has_unbuffered_cursors(connection: Connection) -> bool:
    """Return whether the driver's default cursor leaves rows on the socket, where a ping would discard them."""
    cursor_class = getattr(connection.connection.driver_connection, "cursorclass", object)
    return any(each.__name__ in ("SSCursor", "CursorUseResultMixIn") for each in cursor_class.__mro__)
