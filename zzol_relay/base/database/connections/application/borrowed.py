"""Runs our statements on a connection that another framework owns, in that framework's transaction."""

from __future__ import annotations

import functools
from typing import Any, cast

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.pool import NullPool, PoolProxiedConnection

from zzol_relay.base.database.sqlalchemy_private import begin_without_events


def borrow(driver_connection: Any, drivername: str, info: dict[str, Any] | None = None) -> Connection:
    """Wrap ``driver_connection`` in a ``Connection`` that runs statements but never commits, rolls back or closes it.

    ``drivername`` is a URL scheme, such as ``mariadb+pymysql``. Borrowing sends nothing to the server. ``info``
    becomes ``Connection.info``, which is otherwise shared by all connections to one server version.
    """
    # The application may listen to all engines, and a listener that sends BEGIN would commit the open transaction.
    return begin_without_events(_engine(drivername), cast(PoolProxiedConnection, _Borrowed(driver_connection, info)))


def is_borrowed(connection: Connection) -> bool:
    return isinstance(connection.connection, _Borrowed)


class _Borrowed:
    """Adapts a driver connection to the interface that SQLAlchemy expects of a pooled connection."""

    is_valid = True

    def __init__(self, driver_connection: Any, info: dict[str, Any] | None) -> None:
        self._info = info
        self.dbapi_connection = driver_connection
        # For an async driver, we borrow SQLAlchemy's adapter.
        self.driver_connection = getattr(driver_connection, "driver_connection", driver_connection)
        self.cursor = driver_connection.cursor

    @property
    def info(self) -> dict[str, Any]:
        if self._info is not None:
            return self._info
        # Cache per server version rather than per connection, because a framework may reconnect for every request.
        return _shared_info(getattr(self.dbapi_connection, "get_server_info", str)())

    def commit(self, *ignored: object) -> None:
        """Do nothing: the framework that owns the connection manages its transactions and closes it."""

    rollback = close = invalidate = commit

    def __getattr__(self, name: str) -> Any:
        return getattr(self.dbapi_connection, name)


@functools.lru_cache(maxsize=16)
def _shared_info(version: str) -> dict[str, Any]:
    return {}


@functools.cache
def _engine(drivername: str) -> Engine:
    """Return an engine that only provides the dialect and never connects."""
    engine = create_engine(f"{drivername}://", poolclass=NullPool, hide_parameters=True)
    event.listen(engine, "handle_error", _leave_to_owner)
    return engine


def _leave_to_owner(context: ExceptionContext) -> None:
    context.is_disconnect = False
