"""Make the server end a handler's transaction if its process freezes or vanishes, which releases its locks.

| The connection | Extra statements per transaction |
|---|---|
| already has a ``wait_timeout`` of at most ten minutes | 0: the application's own limit applies, unchanged |
| belongs to the engine that the relay made from a URL | 0: it keeps the limit |
| is any other | 2: the limit is set, and restored when the connection returns to the application's pool |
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

from zzol_relay.base.database.connections.before_command import Work, command_hook, is_mysqlclient, would_discard_rows
from zzol_relay.base.database.connections.limits import ONLY_FOR_HANDLERS
from zzol_relay.base.database.connections.statement_effects import KEEPALIVE
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.consumers.sql.driver import send_to_driver

IDLE_LIMIT_SECONDS = 600

_ORIGINAL = "zzol_relay.wait_timeout"
_IS_SET = "zzol_relay.has_idle_limit"
_WATCH = "zzol_relay.command_watch"


class IdleLimit:
    """Lowers ``wait_timeout`` for the connection's open transaction. Callers must prevent concurrent statements."""

    def __init__(self, connection: Connection) -> None:
        self._info = info = connection.info
        self._driver: Any = connection.connection.dbapi_connection
        self._driver_error = connection.dialect.loaded_dbapi.Error
        self._ping_lock = threading.RLock()
        self._async_lock = asyncio.Lock() if connection.dialect.is_async else None
        if self.is_set or connection.dialect.name == "sqlite" or _has_unbuffered_cursors(connection):
            return
        if _ORIGINAL not in info:
            info[_ORIGINAL] = int(connection.exec_driver_sql("SELECT @@SESSION.wait_timeout").scalar_one())
        if info[_ORIGINAL] <= IDLE_LIMIT_SECONDS:
            return
        send_to_driver(connection, f"SET SESSION wait_timeout = {IDLE_LIMIT_SECONDS}")
        info[_IS_SET] = True
        if not connection.get_execution_options().get(ONLY_FOR_HANDLERS):
            call_at_checkin(connection, lambda driver: self.lift())

    @property
    def is_set(self) -> bool:
        return _IS_SET in self._info

    def lift(self, through: Connection | None = None) -> None:
        """Restore the connection's own ``wait_timeout``. A command hook must send this ``through`` its connection."""
        if not self._info.pop(_IS_SET, False):
            return
        statement = f"SET SESSION wait_timeout = {self._info[_ORIGINAL]}"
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


class _CommandWatch:
    """Stays with its connection, because another thread may be using that by the time a transaction has ended."""

    rank = "~"
    """After the pending events, whose listener then knows that it is in the middle of a command."""
    listener: weakref.WeakMethod[Callable[[str | bytes], Work | None]]

    def before_command(self, sql: str | bytes) -> Work | None:
        listener = self.listener()
        return None if listener is None else listener(sql)


def watch_commands(connection: Connection, listener: Callable[[str | bytes], Work | None]) -> bool:
    """Tell a method, instead of the previous one, about the driver's commands. Return False if that's impossible."""
    hook = command_hook(connection)
    if hook is None:
        return False
    is_new = _WATCH not in connection.info
    watch = connection.info.setdefault(_WATCH, _CommandWatch())
    watch.listener = weakref.WeakMethod(listener)
    if is_new:
        hook.add(watch)
    return True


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
