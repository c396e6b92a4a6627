"""Keep a busy consumer's connections checked out from one transaction to the next.

A checkout costs two statements: one to set the isolation level, and the pool's ROLLBACK at check-in. With
``pool_pre_ping``, it costs a ping too. A kept connection pays for these once, instead of once per event.

Each transaction still gets a ``Connection`` of its own, which is closed at the end. A handler that has stored it can't
use it any more than if the pool had taken the connection back.

A connection is kept only after a commit, only while the pool has plenty of room (see ``PoolShare.has_room_to_keep``),
and never if the application has listeners that must run for each checkout, or a handler may have changed its isolation
level.
"""

from __future__ import annotations

import dataclasses
import math
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.pool import Pool, PoolProxiedConnection

from zzol_relay.base.database.connections.application.before_command import command_hook
from zzol_relay.base.database.connections.application.pool_share import PoolShare
from zzol_relay.base.database.connections.application.statement_effects import may_set_level
from zzol_relay.base.database.listeners import has_foreign
from zzol_relay.base.database.sqlalchemy_private import call_at_checkin

_BUSY_TRANSACTIONS = 10
_BUSY_GAP_SECONDS = 0.25
"""A consumer is busy after that many transactions in a row, each ending within this time of the previous one."""
_TRANSACTIONS_AFTER_LEVEL_CHANGE = 100
"""The additional transactions before the next try, because keeping a connection for only one costs extra statements."""
_MAX_AGE_SECONDS = 10.0
"""A connection returns to its pool at least this often, so that ``pool_recycle`` and new listeners take effect."""
_COUNTS_USE = "opentelemetry.instrumentation.sqlalchemy"
"""This package's pool listeners only count the connections in use, and a kept connection is in use."""

_borrower: ContextVar[Borrower | None] = ContextVar("zzol_relay_borrower", default=None)
_open: set[KeptConnections] = set()
"""Prevents garbage collection in a forked child, which would roll back on the connections that the parent is using."""


class StaleConnectionError(Exception):
    """A kept connection failed at its first statement. Nothing has happened, so the caller can start again."""


class _LevelWatch:
    """Reads the driver's commands, so that it also sees those of a handler that bypasses SQLAlchemy."""

    rank = ""
    may_have_changed = False

    def before_command(self, sql: str | bytes) -> None:
        # A command without SQL may reset the session, as a ping does if it reconnects.
        if not sql or may_set_level(sql):
            self.may_have_changed = True


@dataclasses.dataclass(slots=True)
class _Kept:
    pooled: PoolProxiedConnection
    pool: Pool
    expires_at: float
    used_at: float = 0.0
    """When its last transaction ended, or 0 during the first one."""
    level: _LevelWatch = dataclasses.field(default_factory=_LevelWatch)


class KeptConnections:
    """The connections that one consumer keeps. Thread-safe.

    ``engine`` must be the consumer's own copy of the application's engine. With an async driver, the methods that
    return connections to the pool must run in a SQLAlchemy greenlet.
    """

    def __init__(self, engine: Engine, share: PoolShare) -> None:
        self._engine = engine
        self._share = share
        self._check_out = engine.raw_connection
        self._idle: list[_Kept] = []
        """The most recently used connection comes last."""
        self._lock = threading.Lock()
        self._streak = 0
        self._ended_at = -math.inf
        vars(engine)["raw_connection"] = self._connect

    @property
    def has_unused(self) -> bool:
        return any(map(_is_unused, self._idle.copy()))

    def open(self) -> None:
        _open.add(self)
        self._share.keepers.add(self.return_all)

    def close(self) -> None:
        """Stop keeping connections. Discard the idle ones, because returning them would wait for the database."""
        _open.discard(self)
        self._share.keepers.discard(self.return_all)
        while (kept := self._take()) is not None:
            if kept.pooled.is_valid:
                kept.pooled.invalidate()

    def count(self, *, is_reusable: bool) -> None:
        """Report the end of a transaction, and whether its connection was fit for another."""
        now = time.monotonic()
        self._streak = self._streak + 1 if is_reusable and now - self._ended_at < _BUSY_GAP_SECONDS else 0
        self._ended_at = now

    def return_unused(self) -> None:
        """Return the connections that have been idle for a while. The owner must call this regularly."""
        while (kept := self._take(0, _is_unused)) is not None:
            kept.pooled.close()

    def return_all(self) -> None:
        while (kept := self._take()) is not None:
            kept.pooled.close()

    def keep(self, kept: _Kept) -> None:
        """Keep a connection whose transaction has committed, or return it to the pool."""
        kept.used_at = time.monotonic()
        with self._lock:
            if kept.level.may_have_changed:
                self._streak = -_TRANSACTIONS_AFTER_LEVEL_CHANGE
            elif self in _open and kept.used_at < kept.expires_at and self._share.has_room_to_keep(kept.pool):
                self._idle.append(kept)
                return
        kept.pooled.close()

    def _connect(self) -> Any:
        borrower = _borrower.get()
        if borrower is None or borrower.loan is not None:
            return self._check_out()
        pool = self._engine.pool
        while (kept := self._take()) is not None:
            # Engine.dispose() replaces the pool.
            if kept.pool is pool and kept.pooled.is_valid:
                break
            kept.pooled.close()
        else:
            pooled = self._check_out()
            is_worthwhile = self._streak >= _BUSY_TRANSACTIONS and self._share.has_room_to_keep(pool)
            if not is_worthwhile or self._is_listened_to():
                return pooled
            kept = _Kept(pooled, pool, time.monotonic() + _MAX_AGE_SECONDS)
        borrower.loan = _Loan(kept, self, borrower.is_reusable)
        return borrower.loan

    def _take(self, index: int = -1, is_wanted: Callable[[_Kept], bool] | None = None) -> _Kept | None:
        with self._lock:
            if self._idle and (is_wanted is None or is_wanted(self._idle[index])):
                return self._idle.pop(index)
        return None

    def _is_listened_to(self) -> bool:
        of_pool = self._engine.pool.dispatch
        of_engine = self._engine.dispatch
        listeners = (*of_pool.checkout, *of_pool.checkin)
        at_checkout = [each for each in listeners if not str(getattr(each, "__module__", "")).startswith(_COUNTS_USE)]
        return has_foreign([at_checkout, of_pool.reset, of_engine.engine_connect, of_engine.begin])


class Borrower:
    """One transaction. Within its ``with`` block, the first checkout may get a kept connection.

    ``is_reusable`` returns whether the handler has left the connection fit for another transaction.
    """

    def __init__(self, is_reusable: Callable[[], bool]) -> None:
        self.is_reusable = is_reusable
        self.loan: _Loan | None = None

    def __enter__(self) -> None:
        self._token = _borrower.set(self)

    def __exit__(self, *error: object) -> None:
        _borrower.reset(self._token)

    @property
    def got_stale_connection(self) -> bool:
        return self.loan is not None and self.loan.was_stale


class _Loan:
    """Stands in for a pooled connection during one transaction, and gives no access to it afterwards."""

    def __init__(self, kept: _Kept, keeper: KeptConnections, is_reusable: Callable[[], bool]) -> None:
        self.is_reused = kept.used_at > 0
        self.was_stale = False
        self.level = kept.level
        self._kept = kept
        self._pooled: Any = kept.pooled
        self._keeper = keeper
        self._is_reusable = is_reusable
        self._statements = 0
        self._has_committed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pooled, name)

    def cursor(self, *arguments: Any, **keywords: Any) -> Any:
        self._statements += 1
        self._has_committed = False
        return self._pooled.dbapi_connection.cursor(*arguments, **keywords)

    def commit(self) -> None:
        self._pooled.dbapi_connection.commit()
        self._has_committed = True

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        self._kept.expires_at = 0.0
        self.was_stale = self.is_reused and self._statements <= 1
        self._pooled.invalidate(e, soft)

    def close(self) -> None:
        pooled = self._pooled
        if pooled is _RETURNED:
            return
        self._pooled = _RETURNED
        if self._has_committed and not pooled.is_detached and self._is_reusable():
            self._keeper.keep(self._kept)
        else:
            pooled.close()


class _Returned:
    """What a pooled connection looks like after its check-in."""

    is_valid = False
    dbapi_connection = None
    driver_connection = None


_RETURNED = _Returned()


def is_kept(connection: Connection) -> bool:
    """Return whether further transactions may follow on this connection before it returns to its pool."""
    return isinstance(connection.connection, _Loan)


def watch_level(connection: Connection) -> None:
    """If the connection is kept, return it to its pool after any transaction that may change its isolation level."""
    loan = connection.connection
    if not isinstance(loan, _Loan):
        return
    level = loan.level
    hook = command_hook(connection)
    if hook is None:
        level.may_have_changed = True
        return
    hook.add(level)
    call_at_checkin(connection, lambda driver: hook.remove(level))


def is_reused(connection: Connection) -> bool:
    """Return whether the connection was kept after an earlier transaction."""
    pooled = connection.connection
    return isinstance(pooled, _Loan) and pooled.is_reused


def _is_unused(kept: _Kept) -> bool:
    return time.monotonic() - kept.used_at > _BUSY_GAP_SECONDS
