"""What a database error means: try again, wait until the database is back, or migrate."""

from __future__ import annotations

import logging

from sqlalchemy.exc import DBAPIError, InterfaceError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from zzol_relay.core.errors import SchemaError
from zzol_relay.core.masking import mask_url

__all__ = [
    "error_code",
    "is_missing_column",
    "is_missing_table",
    "is_outage",
    "is_read_only",
    "is_retryable",
    "log_failure",
    "outage_text",
]

_DRIVERS = frozenset({"pymysql", "MySQLdb", "asyncmy"})
_DEADLOCK = 1213
_LOCK_WAIT_TIMEOUT = 1205
_NO_TABLE = 1146
_NO_COLUMN = 1054
_READ_ONLY = frozenset({1290, 1792, 1836})
_CONNECTION_FAILED = frozenset({
    1040, 1053, 1077,  # too many connections, server shuts down
    1927, 3169,  # session was killed
    2002, 2003, 2006, 2013, 4031,  # cannot connect, connection lost or closed
    1044, 1045, 1049, 1129, 1130, 1203, 1226, 1524, 1862, 3118, 4151,  # login refused
})  # fmt: skip


def error_code(error: BaseException) -> int | None:
    """The server's error number, or None if the driver gives none."""
    args = getattr(getattr(error, "orig", error), "args", ())
    return args[0] if args and isinstance(args[0], int) else None


def is_retryable(error: BaseException) -> bool:
    """Whether the same transaction can succeed if it runs again: after a deadlock or a lock timeout."""
    if not isinstance(error, DBAPIError):
        return False
    return error_code(error) in (_DEADLOCK, _LOCK_WAIT_TIMEOUT) or "database is locked" in str(error.orig)


def is_read_only(error: BaseException) -> bool:
    """Whether the server is read-only. Connect again: after a failover another server accepts writes."""
    return error_code(error) in _READ_ONLY


def is_outage(error: BaseException) -> bool:
    """Whether the database cannot be used at all now, whatever the statement was."""
    if isinstance(error, PoolTimeoutError):
        return True
    if isinstance(error, DBAPIError):
        if error.connection_invalidated or isinstance(error, InterfaceError):
            return True
    # SQLAlchemy passes the driver's own error on if the connection breaks while it sets the isolation level.
    elif type(error).__module__.partition(".")[0] not in _DRIVERS:
        return False
    return error_code(error) in _CONNECTION_FAILED | _READ_ONLY


def outage_text(error: BaseException) -> str | None:
    """One line for the log if the database is away or not migrated; None for any other error.

    Every background loop meets such an error again and again, and a traceback would say nothing more.
    """
    if isinstance(error, SchemaError):
        return str(error)
    if not is_outage(error):
        return None
    # ``orig`` is the driver's error. SQLAlchemy's own text adds the statement and its parameters.
    return mask_url(" ".join(str(getattr(error, "orig", error)).split()))


def is_missing_table(error: BaseException) -> bool:
    """Whether the statement named a table that does not exist."""
    return isinstance(error, DBAPIError) and (error_code(error) == _NO_TABLE or "no such table" in str(error.orig))


def is_missing_column(error: BaseException) -> bool:
    """Whether the statement named a column that does not exist: the schema is older than this release."""
    return isinstance(error, DBAPIError) and (error_code(error) == _NO_COLUMN or "no such column" in str(error.orig))


def log_failure(log: logging.LoggerAdapter[logging.Logger], message: str, error: Exception, **extra: object) -> None:
    """Log a warning. Only a bug gets a traceback; an outage explains itself."""
    outage = outage_text(error)
    log.warning(message, exc_info=outage is None, extra={**extra, "error": outage or repr(error)})
