"""Lets statements that need no transaction go without a COMMIT, which is half of what an idle process would send.

To switch a connection to autocommit or back is a statement too. So each connection of the pool stays as it is, and a
caller gets one that is in the mode it needs. A quiet process has connections of both kinds, and switches none.

It needs two private names of SQLAlchemy: ``QueuePool._queue_class`` and ``Queue._get``. If they go, each statement gets
its COMMIT, and tests/base/database/test_idle_work.py fails.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from sqlalchemy import Engine, event
from sqlalchemy.pool import ConnectionPoolEntry, QueuePool
from sqlalchemy.util.queue import Queue

_AUTOCOMMIT = "zzol_autocommit"
"""In ``record_info``, the mode of a slot in the pool. In ``info``, the mode of the connection that is there now.

The drivers know the mode from the server's last response, but some proxies report it wrongly. A COMMIT could get lost.
"""

_prefers_autocommit: ContextVar[bool] = ContextVar("zzol_prefers_autocommit", default=False)


@contextmanager
def preferring(*, autocommit: bool) -> Iterator[None]:
    """Prefer this mode for connections checked out in this block. Outside of it, you always get transactional ones."""
    token = _prefers_autocommit.set(autocommit)
    try:
        yield
    finally:
        _prefers_autocommit.reset(token)


class _IdleConnections(Queue[ConnectionPoolEntry]):
    def _get(self) -> ConnectionPoolEntry:
        """Take the oldest idle connection in the preferred mode. The caller holds the queue's lock."""
        wanted = _prefers_autocommit.get()
        for entry in self.queue:
            if _has_autocommit(entry) == wanted:
                self.queue.remove(entry)
                return entry
        entry = self.queue.popleft()
        # The last one stays as it is. Otherwise the next transaction would have to switch it back.
        assert entry.record_info is not None
        entry.record_info[_AUTOCOMMIT] = wanted and bool(self.queue)
        return entry


class TwoModePool(QueuePool):
    """A pool of autocommit and transactional connections. Call ``follow_modes`` with its engine."""

    _queue_class = _IdleConnections
    # Otherwise it would log below ``zzol_relay``, whose level is often lower.
    _sqla_logger_namespace = "sqlalchemy.pool.impl.QueuePool"


def follow_modes(engine: Engine) -> None:
    """Put each connection into the mode of its slot, and send no COMMIT in autocommit."""
    event.listen(engine, "checkout", _switch_mode)
    engine.dialect.do_commit = _commit_if_needed  # type: ignore[method-assign, assignment]


def _has_autocommit(entry: ConnectionPoolEntry) -> bool:
    return bool(entry.record_info and entry.record_info.get(_AUTOCOMMIT))


def _switch_mode(connection: Any, entry: ConnectionPoolEntry, proxy: object) -> None:
    wanted = _has_autocommit(entry)
    # A new connection is one for transactions. If the switch fails, the pool closes the connection.
    if entry.info.get(_AUTOCOMMIT, False) != wanted:
        with connection.cursor() as cursor:
            cursor.execute(f"SET autocommit = {int(wanted)}")
        entry.info[_AUTOCOMMIT] = wanted


def _commit_if_needed(connection: Any) -> None:
    if not connection.info.get(_AUTOCOMMIT):
        connection.commit()
