"""Make the server end a handler's transaction if its process freezes or vanishes, which releases its locks.

| The connection | Extra statements per transaction |
|---|---|
| already has a ``wait_timeout`` of at most ten minutes | 0: the application's own limit applies, unchanged |
| belongs to the engine that the relay made from a URL | 0: it keeps the limit |
| is any other | 2: the limit is set, and restored when the connection returns to the application's pool |
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection

from zzol_relay.base.database.connections.before_command import Work, command_hook
from zzol_relay.base.database.connections.limits import ONLY_FOR_HANDLERS
from zzol_relay.base.database.connections.statement_effects import KEEPALIVE
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin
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
        if self._info.pop(_IS_SET, False):
            driver = self._driver if through is None else through.connection.dbapi_connection
            self._send(driver, f"SET SESSION wait_timeout = {self._info[_ORIGINAL]}")

    def ping(self) -> None:
        """Restart the server's idle timer."""
        if self.is_set:
            self._send(self._driver, KEEPALIVE)

    def _send(self, driver: Any, statement: str) -> None:
        # These statements fail only if the connection is lost, which its next user will notice.
        with suppress(self._driver_error):
            cursor = driver.cursor()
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


def _has_unbuffered_cursors(connection: Connection) -> bool:
    """Return whether the driver's default cursor leaves rows on the socket, where a ping would discard them."""
    cursor_class = getattr(connection.connection.driver_connection, "cursorclass", object)
    return any(each.__name__ in ("SSCursor", "CursorUseResultMixIn") for each in cursor_class.__mro__)
