"""Count the connections that tasks take through ``db.session`` toward the relay's share of the pool.

Tasks run in the server's processes, and a session keeps its connection while the function waits for a slow service.
Without a limit, the calls would leave no connection for requests. A call holds a slot only while its session has a
transaction, so calls that don't use the database can reach the task's full ``concurrency``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.connections.application.pool_share import LazySlot

if TYPE_CHECKING:
    from flask_sqlalchemy import SQLAlchemy

P = ParamSpec("P")
T = TypeVar("T")

_slot: ContextVar[LazySlot | None] = ContextVar("zzol_relay_task_slot", default=None)


def within_pool_share(relay: Relay, db: SQLAlchemy, name: str, function: Callable[P, T]) -> Callable[P, T]:
    """Wrap the function of the task ``name``, so that ``db.session`` waits for a slot before it connects."""
    if not event.contains(db.session, "after_transaction_create", _acquire):
        event.listen(db.session, "after_transaction_create", _acquire)
        event.listen(db.session, "after_transaction_end", _release)

    @functools.wraps(function)
    def call(*arguments: P.args, **keywords: P.kwargs) -> T:
        # Don't use the task's own name, or the calls would take the slot that is reserved for its callbacks.
        with process_of(relay).pool_share.lazy_slot(f"{name} calls") as slot:
            token = _slot.set(slot)
            try:
                return function(*arguments, **keywords)
            finally:
                _slot.reset(token)

    return call


def _acquire(session: Session, transaction: SessionTransaction) -> None:
    if (slot := _slot.get()) is not None:
        slot.acquire(transaction)


def _release(session: Session, transaction: SessionTransaction) -> None:
    if (slot := _slot.get()) is not None:
        slot.release(transaction)
