"""Runs our statements on a connection that another framework owns, in that framework's transaction."""

from __future__ import annotations

import functools
from typing import Any, cast

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.pool import NullPool, PoolProxiedConnection


def borrow(driver_connection: Any, drivername: str) -> Connection:
    """A ``Connection`` that only runs statements: it never commits, rolls back or closes ``driver_connection``.

    ``drivername`` is the scheme of a URL, such as ``mariadb+pymysql``. Borrowing sends nothing to the server.
    """
    return Connection(_engine(drivername), cast(PoolProxiedConnection, _Borrowed(driver_connection)))


class _Borrowed:
    """What SQLAlchemy expects from its pool."""

    is_valid = True

    def __init__(self, driver_connection: Any) -> None:
        self.dbapi_connection = driver_connection
        self.cursor = driver_connection.cursor

    @property
    def info(self) -> dict[str, Any]:
        # A framework may connect anew for each request, so what we learn is kept for the server's version.
        return _about_server(getattr(self.dbapi_connection, "get_server_info", str)())

    def commit(self) -> None:
        """The owner does this."""

    rollback = close = commit

    def __getattr__(self, name: str) -> Any:
        return getattr(self.dbapi_connection, name)


@functools.lru_cache(maxsize=16)
def _about_server(version: str) -> dict[str, Any]:
    return {}


@functools.cache
def _engine(drivername: str) -> Engine:
    """An engine that only provides the dialect. It never connects."""
    engine = create_engine(f"{drivername}://", poolclass=NullPool, hide_parameters=True)
    event.listen(engine, "handle_error", _leave_to_owner)
    return engine


def _leave_to_owner(context: ExceptionContext) -> None:
    context.is_disconnect = False
