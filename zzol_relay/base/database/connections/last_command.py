"""Detects whether anything was sent over the application's connection since our last INSERT, without querying the
server.

If nothing was, the transaction still has the row. We check at the driver, because the application can bypass SQLAlchemy
and Django with raw cursors.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

from sqlalchemy import AdaptedConnection, Connection

_KEY = "zzol_relay_tripwire"
_SENDING = ("query", "send_query")
"""The methods of a mysqlclient connection that send SQL."""


def last_command(connection: Connection) -> object | None:
    """An object that stays the same until the next command. None proves nothing: the driver cannot tell."""
    driver: Any = connection.connection.dbapi_connection
    kind: type = type(driver)
    if _is_mysqlclient(kind):
        return _send_hook_of(driver)
    if isinstance(driver, AdaptedConnection):
        driver = driver.driver_connection
    # PyMySQL, aiomysql and asyncmy replace this with each command. One that fails or is cancelled leaves None.
    return getattr(driver, "_result", None)


@functools.cache
def _is_mysqlclient(kind: type) -> bool:
    """Whether this is a real mysqlclient connection. The cursors of a wrapper would bypass the send hook."""
    return any(base.__module__ == "MySQLdb.connections" for base in kind.__mro__)


def _send_hook_of(driver: Any) -> _SendHook | None:
    # COMMIT, ROLLBACK and a new login bypass the hook. But their reply has no row id.
    follows_an_insert = driver.open and driver.insert_id() != 0
    if not follows_an_insert:
        return None
    attributes = vars(driver)
    if _KEY not in attributes and attributes.keys().isdisjoint(_SENDING):
        _SendHook(driver).set()
    hook: _SendHook | None = attributes.get(_KEY)
    return hook


class _SendHook:
    """Intercepts the methods that send SQL, and removes itself at their first call.

    mysqlclient keeps nothing of a command but the numbers in its reply, and those are no proof. Our row may get the id
    7 and be rolled back, and then a row in a table of the application may get the id 7 too.
    """

    def __init__(self, driver: Any) -> None:
        # A connection that is dropped must close at once, without waiting for the garbage collector.
        self._driver = weakref.proxy(driver)

    def set(self) -> None:
        attributes = vars(self._driver)
        attributes[_KEY] = self
        for method in _SENDING:
            attributes[method] = functools.partial(self._send, method)

    def _send(self, method: str, *arguments: Any, **keywords: Any) -> Any:
        attributes = vars(self._driver)
        for name in (_KEY, *_SENDING):
            attributes.pop(name, None)
        return getattr(self._driver, method)(*arguments, **keywords)
