"""Keeps a pool from shrinking when a connection with its own isolation level dies.

SQLAlchemy sets the level back when the connection returns. If that statement fails, the pool never gets its slot back,
and after a few restarts of the database it has none left.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

from sqlalchemy import Dialect, Engine, event
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry, Pool


def protect_pool(engine: Engine | AsyncEngine) -> None:
    """Install the guard. Call it before you change the isolation level of this engine's connections. Idempotent."""
    if not event.contains(engine.pool, "reset", _guard_finalizers):
        listen_in_use(engine.pool, "reset", _guard_finalizers)


def listen_in_use(target: Pool | Dialect, name: str, listener: Callable[..., None], *, insert: bool = False) -> None:
    """Add a listener to a pool or a dialect that the application may be using.

    A thread that is inside one of its listeners would fail if their list changed. So it keeps the former list.
    """
    of_event = getattr(target.dispatch, name)
    if of_event.listeners:
        of_event.listeners = copy.copy(of_event.listeners)
    event.listen(target, name, listener, insert=insert)


def _guard_finalizers(connection: Any, entry: Any, state: object) -> None:
    # A detached connection has no entry.
    finalizers = getattr(entry, "finalize_callback", None)
    if finalizers:
        for index, finalizer in enumerate(tuple(finalizers)):
            finalizers[index] = functools.partial(_finalize, entry, finalizer)


def _finalize(entry: ConnectionPoolEntry, finalizer: Callable[[Any], None], connection: Any) -> None:
    try:
        finalizer(connection)
    except Exception as error:
        entry.invalidate(error)
