"""Cancel an ``async def`` handler that exceeds its consumer's ``timeout``, and release its locks.

The timeout covers the handler, the ``before_commit`` listeners and the flush. It excludes the inbox statements. It also
excludes ``COMMIT``, because the outcome of an interrupted commit would be unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.orm import SessionTransaction
from sqlalchemy.util import greenlet_spawn

from zzol_relay.base.background.tasks import TaskSet
from zzol_relay.base.background.user_code import raise_if_cancelled
from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.database.sqlalchemy_private import wrap_commit_preparation
from zzol_relay.base.errors import RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.sql.server_sessions import ServerSession, identify_session, kill_session

_log = get_logger("zzol_relay.consumer")

_CANCEL_AGAIN_SECONDS = 1.0
"""How long a canceled handler has to clean up before it is canceled again."""


class HandlerTimeoutError(RelayError):
    """The handler exceeded its timeout. Its connection is closed, so the transaction cannot commit."""


class RepeatedCancel:
    """Cancels the current task repeatedly (unlike ``asyncio.timeout``), in case a retry loop swallows the error."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.has_expired = False
        self._task = task
        self._timer: asyncio.TimerHandle
        self._requests = 0

    def start(self, seconds: float, on_expiry: Callable[[], None] = lambda: None) -> None:
        self._timer = self._task.get_loop().call_later(seconds, self._cancel, on_expiry)

    def stop(self) -> None:
        """Stop the timer, and withdraw its cancellation requests."""
        self._timer.cancel()
        for _ in range(self._requests):
            self._task.uncancel()
        self._requests = 0

    def _cancel(self, on_expiry: Callable[[], None]) -> None:
        on_expiry()
        self.has_expired = True
        self._requests += 1
        self._task.cancel()
        self.start(_CANCEL_AGAIN_SECONDS)


class HandlerTimeout:
    """Enforces the timeout for one transaction. Must be created in the task that runs the handler."""

    def __init__(self, consumer: str, seconds: float) -> None:
        self._cancel = RepeatedCancel()
        self._consumer = consumer
        self._seconds = seconds
        self._seconds_left = seconds
        self._session: ServerSession | None = None
        # Ignore errors from these steps, which fail if the connection is already closed.
        self._sqlite_steps = TaskSet(on_error=lambda error: None)

    @property
    def has_expired(self) -> bool:
        return self._cancel.has_expired

    def enforce(self, connection: Connection) -> AbstractContextManager[None]:
        """Raise ``HandlerTimeoutError`` if the block times out, even if the handler suppresses the cancellation."""
        is_sqlite = connection.dialect.name == "sqlite"
        self._session = None if is_sqlite else identify_session(connection)
        return self._timed(connection)

    @contextmanager
    def _timed(self, connection: Connection) -> Iterator[None]:
        sqlite = connection.connection.driver_connection if connection.dialect.name == "sqlite" else None
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._cancel.start(self._seconds_left, lambda: self._abort_on_sqlite(sqlite))
        traceback = None
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            if not self.has_expired:
                raise
            # Our cancellation doesn't come from the task's owner, so converting_exit_exceptions() may have treated it
            # as stray and wrapped it in HandlerExitError.
            cause = error.__cause__
            cancellation = cause if isinstance(cause, asyncio.CancelledError) else error
            # Keep this traceback, because it shows where the handler was waiting.
            traceback = cancellation.__traceback__
        finally:
            self._cancel.stop()
            self._seconds_left -= loop.time() - began
        if not self.has_expired:
            return
        if not connection.closed:
            # Discard the connection: a ROLLBACK could block behind a statement sent by one of the handler's subtasks.
            connection.invalidate()
        raise_if_cancelled()
        message = (
            f"the handler exceeded its timeout of {self._seconds:g} s, and was cancelled; if it waited for a thread,"
            " that thread may still run, so give its call a timeout too"
        )
        raise HandlerTimeoutError(message).with_traceback(traceback) from None

    def enforce_until_commit(self, transaction: SessionTransaction, connection: Connection) -> None:
        """Apply the remaining timeout to the first phase of ``commit()``, which calls listeners and flushes."""
        wrap_commit_preparation(transaction, self._timed(connection))

    async def release_locks(self, timeout: float) -> None:
        """Kill the database session after a timeout, since closing a connection doesn't stop a running statement.

        Call this after the transaction has ended.
        """
        if not self.has_expired or self._session is None:
            return
        try:
            async with asyncio.timeout(timeout):
                await greenlet_spawn(kill_session, self._session)
        except Exception as error:
            _log.warning(
                "could not end the database session of a handler that timed out; its channel waits until it ends",
                extra={
                    "consumer": self._consumer,
                    "connection_id": self._session.id,
                    "error": format_error(error) or repr(error),
                },
            )

    def _abort_on_sqlite(self, driver: Any) -> None:
        """On SQLite, interrupt the running statement and roll back.

        Merely closing the connection would wait for the statement, and would keep the locks for as long as a traceback
        references its cursor.
        """
        if driver is None:
            return
        # If the handler keeps running after the rollback, it must not write outside the transaction.
        refuse_writes = driver.execute("PRAGMA query_only = ON")
        # Use one task per step, so that all steps are queued in the driver before SQLAlchemy closes the connection.
        for step in (driver.interrupt(), refuse_writes, driver.rollback()):
            self._sqlite_steps.add(asyncio.ensure_future(step))
