"""Lets a coroutine use the database connection of the synchronous code that waits for it.

Django keeps connections per thread, and hides them while an event loop runs on that thread. ``async_to_sync()`` runs
the coroutine elsewhere, and ``sync_to_async()`` leads back. ``asyncio.run()`` runs it on the caller's own thread.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Callable
from typing import Any

from asgiref.sync import AsyncToSync, SyncToAsync, sync_to_async
from django.conf import settings
from django.db import connections
from django.db.backends.signals import connection_created

from zzol_relay.base.errors import RecordingError
from zzol_relay.django.block_owners import may_own_block, watch_blocks
from zzol_relay.django.transactions import in_own_block

_THREAD_TIMEOUT_SECONDS = 60.0

_by_thread: weakref.WeakValueDictionary[tuple[int, str], Any] = weakref.WeakValueDictionary()
"""Each thread's connections, by its id and their aliases."""
_connected: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""All that have ever connected, by their ``id()``. No other can be in a transaction."""


def track_connections() -> None:
    """Remember each thread's connections from now on."""
    connection_created.connect(_track)
    for wrapper in connections.all(initialized_only=True):
        _track(wrapper)


async def ask_caller(alias: str, work: Callable[[], bool]) -> bool:
    """Return ``work()``, called where ``connections[alias]`` is the caller's.

    Returns False without that call if the caller cannot be in a transaction.
    """
    in_transaction = _in_transaction(alias)
    if not in_transaction:
        return False
    wrapper = _by_thread.get((threading.get_ident(), alias))
    if wrapper is not None and in_own_block(wrapper):
        return contextvars.copy_context().run(_with_connection, wrapper, work)
    if not _has_sync_caller() and not any(map(may_own_block, in_transaction)):
        # The transactions are those of others. The thread of sync_to_async() may be busy, or may wait for this call.
        return False
    if _is_on_thread_of_other_loop():
        # This thread is the caller's, and has no transaction. sync_to_async() would wait for it for ever.
        return False
    has_begun = False

    def begin() -> bool:
        nonlocal has_begun
        has_begun = True
        return work()

    try:
        async with asyncio.timeout(_THREAD_TIMEOUT_SECONDS):
            return await sync_to_async(begin)()
    except RuntimeError:
        if has_begun:
            raise
        # asgiref has no thread for a background task that synchronous code has started and left.
        return False
    except TimeoutError:
        raise RecordingError(
            f"the caller's thread was busy for {_THREAD_TIMEOUT_SECONDS:g} s, so the channel layer does not know its"
            " transaction. If that thread waits for this call, make the call with async_to_sync()"
        ) from None


def _track(connection: Any, **signal: object) -> None:
    _connected[id(connection)] = connection
    if getattr(settings, "CHANNEL_LAYERS", None):
        watch_blocks(connection)
    # A copy has the same alias.
    if connection in connections.all(initialized_only=True):
        _by_thread[threading.get_ident(), connection.alias] = connection


def _in_transaction(alias: str) -> list[Any]:
    """The connections that are inside ``atomic()``. A caller that waits for us cannot enter or leave its block."""
    # valuerefs() makes a copy, so other threads may connect meanwhile.
    wrappers = (reference() for reference in _connected.valuerefs())
    return [each for each in wrappers if each is not None and each.alias == alias and each.in_atomic_block]


def _has_sync_caller() -> bool:
    """Whether ``async_to_sync()`` has started this task or its loop. True if asgiref no longer tells."""
    by_context = getattr(AsyncToSync, "executors", None)
    by_loop = getattr(AsyncToSync, "loop_thread_executors", None)
    if by_context is None or by_loop is None:
        return True
    return getattr(by_context, "current", None) is not None or asyncio.get_running_loop() in by_loop


def _with_connection(wrapper: Any, work: Callable[[], bool]) -> bool:
    connections[wrapper.alias] = wrapper
    return work()


def _is_on_thread_of_other_loop() -> bool:
    """Whether code in ``sync_to_async()``, such as a view under ASGI, has started the running loop."""
    outer = getattr(SyncToAsync.threadlocal, "main_event_loop", None)
    return outer is not None and outer.is_running() and outer is not asyncio.get_running_loop()
