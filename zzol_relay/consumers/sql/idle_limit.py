"""Make the server end a handler's transaction if its process freezes or vanishes, which releases its locks.

| The connection | Extra statements per transaction |
|---|---|
| already has a ``wait_timeout`` of at most ten minutes | 0: the application's own limit applies, unchanged |
| belongs to the engine that the relay made from a URL | 0: it keeps the limit |
| is any other | 2: the limit is set, and restored when the connection returns to the application's pool |
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from sqlalchemy import Connection

from zzol_relay.base.database.connections.before_command import would_discard_rows
from zzol_relay.base.database.connections.limits import ONLY_FOR_HANDLERS
from zzol_relay.base.database.connections.statement_effects import KEEPALIVE
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin
from zzol_relay.consumers.sql.driver import send_to_driver

IDLE_LIMIT_SECONDS = 600

_ORIGINAL = "zzol_relay.wait_timeout"
_IS_SET = "zzol_relay.has_idle_limit"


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

    def lift(self) -> None:
        """Restore the connection's own ``wait_timeout``."""
        if self._info.pop(_IS_SET, False):
            self._send(f"SET SESSION wait_timeout = {self._info[_ORIGINAL]}")

    def ping(self) -> None:
        """Restart the server's idle timer, unless the handler is streaming rows on the driver's own connection."""
        if self.is_set and not would_discard_rows(getattr(self._driver, "driver_connection", self._driver)):
            self._send(KEEPALIVE)

    def _send(self, statement: str) -> None:
        # These statements fail only if the connection is lost, which its next user will notice.
        with suppress(self._driver_error):
            cursor = self._driver.cursor()
            cursor.execute(statement)
            cursor.close()


def _has_unbuffered_cursors(connection: Connection) -> bool:
    """Return whether the driver's default cursor leaves rows on the socket, where a ping would discard them."""
    cursor_class = getattr(connection.connection.driver_connection, "cursorclass", object)
    return any(each.__name__ in ("SSCursor", "CursorUseResultMixIn") for each in cursor_class.__mro__)
