"""Server-side timeouts for the sessions that the relay opens itself.

A timeout of ours only closes a socket. The server goes on with the statement, and keeps its connection and its locks.
Under the locks of a ``mysqldump``, each new try would leave one more behind, by default for a day or a year.
"""

from __future__ import annotations

import math
from typing import Any

from sqlalchemy import Engine, event

_MAX_LOCK_WAIT_SECONDS = 5
_LOCK_WAITS = ("innodb_lock_wait_timeout", "lock_wait_timeout")
"""The variables for the lock wait timeouts of rows and of tables."""
_IDLE_TIMEOUT_SECONDS = 70
"""Seconds until the server ends a silent session. The pool does not use connections that are this old."""
_IDLE_TRANSACTION_SECONDS = 10
"""Seconds until MariaDB ends a session that is silent inside a transaction."""
_MAX_TIMEOUT_SECONDS = 30 * 24 * 3600
"""MySQL counts the time of a statement in 32 bits of milliseconds."""


def limits_of_relay(timeout: float) -> str:
    """Assignments for ``SET SESSION``, for a session with a client-side timeout of ``timeout`` seconds.

    A lock wait times out before the client does, so that the connection stays usable.
    """
    lock_wait = max(1, min(_MAX_LOCK_WAIT_SECONDS, math.floor(timeout / 2)))
    return (
        f"innodb_lock_wait_timeout = {lock_wait}, lock_wait_timeout = {lock_wait},"
        # A process that freezes in a transaction, or loses its network, would keep its rows locked for hours.
        # Only MariaDB has a separate limit for transactions.
        f" wait_timeout = {_IDLE_TIMEOUT_SECONDS} /*M! , idle_transaction_timeout = {_IDLE_TRANSACTION_SECONDS} */"
        f" {_statement_limit(timeout)}"
    )


def limit_handlers(engine: Engine, timeout: float) -> None:
    """Limit lock waits on the engine that the relay makes for handlers. The client-side timeout expires first."""
    seconds = min(math.ceil(timeout), _MAX_TIMEOUT_SECONDS)
    # Without the cast, MySQL takes the result for a decimal, and refuses it.
    lowered = (f"{name} = CAST(LEAST(@@{name}, {seconds}) AS UNSIGNED)" for name in _LOCK_WAITS)
    statement = f"SET SESSION {', '.join(lowered)}"

    def limit(connection: Any, entry: object) -> None:
        with connection.cursor() as cursor:
            cursor.execute(statement)

    event.listen(engine, "connect", limit)


def _statement_limit(timeout: float) -> str:
    """A statement timeout that is one second longer than the client's.

    Each server skips the other's comment. MySQL limits only SELECT.
    """
    seconds = min(math.ceil(timeout) + 1, _MAX_TIMEOUT_SECONDS)
    return f"/*M! , max_statement_time = {seconds} */ /*!80000 , max_execution_time = {seconds * 1000} */"
