"""Classifies database errors by the response they need: retry, wait for the outage to end, or migrate."""

from __future__ import annotations

import logging

from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from zzol_relay.base.errors import RelayError, SchemaError
from zzol_relay.base.reporting.masking import mask_url

_DRIVERS = frozenset({"pymysql", "MySQLdb", "asyncmy"})
_NO_TABLE = 1146
_NO_COLUMN = 1054
_NO_SAVEPOINT = 1305
_LOCK_TIMEOUT = 1205
_DENIED = frozenset({1142, 1143})  # no privilege on a table or on a column
_BAD_CREDENTIALS = frozenset({1045, 1698})  # wrong or missing password
_CONFLICT = frozenset({
    1205, 1213,  # lock timeout, deadlock; Galera reports its conflicts as deadlocks
    1020,  # MariaDB: the row has changed since the snapshot
    3101,  # Group Replication: conflict with another member
})  # fmt: skip
_READ_ONLY = frozenset({
    1290, 1792, 1836, 1874, 1881,  # the server or InnoDB is read-only, or in forced recovery
    1047,  # Galera: the node is not in the primary component, or is still joining
    1820,  # the password has expired; the session stays restricted after it was changed
})  # fmt: skip
_UNAVAILABLE = frozenset({
    1040, 1041, 1135, 1637,  # too many connections, threads or transactions; out of memory
    1053, 1077, 1079, 3032, 3168, 6400, 6401,  # server shuts down, or is in offline mode
    1317, 1927, 3169,  # statement or session was killed
    1152, 1158, 1159, 1160, 1161, 1184,  # server aborted the connection
    2002, 2003, 2005, 2006, 2012, 2013, 2026, 2055, 4031,  # cannot connect, connection lost or closed
    1044, 1045, 1049, 1129, 1130, 1203, 1226, 1524, 1698, 1862, 3118, 3159, 3955, 4150, 4151,  # login refused
    1021, 1026, 1114, 1598,  # disk is full, or the binary log cannot be written
    1180, 3100, 3796, 3797, 3798, 3799,  # the cluster cannot commit, or the member is not online
    3781, 3782, 3783, 4094,  # Group Replication holds or refuses statements while it changes its primary
    9001, 9002, 9004,  # ProxySQL reaches no server
})  # fmt: skip


class ConnectionLostError(RelayError):
    """The connection was lost in a transaction, and the application caught the driver's error."""


class RolledBackError(RelayError):
    """The transaction was rolled back, either by the application or by an error that the application caught."""


class StaysLockedError(OperationalError):
    """One of the relay's own transactions hit a lock timeout on its last attempt.

    This counts as an outage, because no particular event is at fault.
    """

    @classmethod
    def of(cls, error: DBAPIError) -> StaysLockedError:
        assert error.orig is not None
        return cls(error.statement, None, error.orig)


def error_code(error: BaseException) -> int | None:
    """Return the MySQL error number, or None if the driver doesn't provide one."""
    args = getattr(getattr(error, "orig", error), "args", ())
    return args[0] if args and isinstance(args[0], int) else None


def _wraps_driver_error(error: BaseException) -> bool:
    """Return whether this is a driver error wrapped by SQLAlchemy or Django. Django's wrapper copies its ``args``."""
    return isinstance(error, DBAPIError) or type(error).__module__ == "django.db.utils"


def _sqlite_says(error: BaseException, prefix: str) -> bool:
    """Match an error without a MySQL error number by the start of its message. The rest may quote a player's value."""
    return error_code(error) is None and str(getattr(error, "orig", error)).startswith(prefix)


def is_retryable(error: BaseException) -> bool:
    """Return whether the transaction may succeed if retried, as it may after a conflict with another transaction."""
    if not _wraps_driver_error(error):
        return isinstance(error, RolledBackError)
    return error_code(error) in _CONFLICT or _sqlite_says(error, "database is locked")


def is_lock_timeout(error: BaseException) -> bool:
    """Return whether the server timed out waiting for a row or table lock."""
    return error_code(error) == _LOCK_TIMEOUT


def is_read_only(error: BaseException) -> bool:
    """Return whether the session can't write. Reconnecting may reach the new primary after a failover."""
    return error_code(error) in _READ_ONLY


def is_denied(error: BaseException) -> bool:
    """Return whether a privilege is missing. Open sessions don't see new database-level grants, so reconnect."""
    return _wraps_driver_error(error) and error_code(error) in _DENIED


def has_bad_credentials(error: BaseException) -> bool:
    """Return whether the server refused the user name or password."""
    return error_code(error) in _BAD_CREDENTIALS


def is_outage(error: BaseException) -> bool:
    """Return whether the error means that the database is unavailable, regardless of the statement."""
    if isinstance(error, PoolTimeoutError | ConnectionLostError | StaysLockedError):
        return True
    if isinstance(error, DBAPIError):
        if error.connection_invalidated or isinstance(error, InterfaceError):
            return True
    elif _wraps_driver_error(error):
        if type(error).__name__ == "InterfaceError":
            return True
    # SQLAlchemy doesn't wrap the driver's error if the connection drops while the isolation level is being set.
    elif type(error).__module__.partition(".")[0] not in _DRIVERS:
        return False
    return error_code(error) in _UNAVAILABLE | _READ_ONLY


def database_down_text(error: BaseException) -> str | None:
    """Return ``outage_text`` if the server is unavailable. A full pool or a lock that stays held doesn't count."""
    is_down = is_outage(error) and not isinstance(error, PoolTimeoutError | StaysLockedError)
    return outage_text(error) if is_down else None


def outage_text(error: BaseException) -> str | None:
    """Return a one-line log message if the database is unavailable or not migrated, or None for any other error.

    Every background loop hits these errors repeatedly, and a traceback would add no information.
    """
    if isinstance(error, SchemaError):
        return str(error)
    if isinstance(error, StaysLockedError):
        return "the relay's tables or rows stay locked (1205); look for an open transaction, or a mysqldump that locks"
    if not is_outage(error):
        return None
    # Use the driver's error (``orig``), because SQLAlchemy's message includes the statement and its parameters.
    return mask_url(" ".join(str(getattr(error, "orig", error)).split()))


def is_missing_table(error: BaseException) -> bool:
    """Return whether the statement referred to a table that doesn't exist."""
    return _wraps_driver_error(error) and (error_code(error) == _NO_TABLE or _sqlite_says(error, "no such table:"))


def is_missing_column(error: BaseException) -> bool:
    """Return whether the statement referred to a missing column, meaning that the schema predates this release."""
    return isinstance(error, DBAPIError) and (error_code(error) == _NO_COLUMN or _sqlite_says(error, "no such column:"))


def is_missing_savepoint(error: DBAPIError) -> bool:
    """Return whether the statement referred to a savepoint that no longer exists because its transaction ended."""
    return error_code(error) == _NO_SAVEPOINT or _sqlite_says(error, "no such savepoint:")


def log_failure(log: logging.LoggerAdapter[logging.Logger], message: str, error: Exception, **extra: object) -> None:
    """Log a warning, with a traceback unless the error is an outage or a schema error."""
    outage = outage_text(error)
    log.warning(message, exc_info=outage is None, extra={**extra, "error": outage or repr(error)})


def format_error(error: BaseException) -> str:
    """Return the driver's error message, without the SQL statement and parameters that SQLAlchemy appends."""
    cause = getattr(error, "orig", None) or error
    args: tuple[object, ...] = getattr(cause, "args", ())
    if len(args) == 2 and isinstance(args[0], int):
        code, message = args
        return f"{message} ({code})"
    return str(cause)
