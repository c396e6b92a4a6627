"""Replace a connection that the server has closed while a task was busy with something else.

A short ``wait_timeout`` frees the locks of a dead host, but also closes the connection of a task that waits for a slow
service. Django checks a connection only once for each request, so we check it again after every pause. The check comes
before the statement, which is therefore never repeated.

A connection is never replaced if the task would silently lose something with it: an open transaction, or session
state such as a ``GET_LOCK()``.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from zzol_relay.base.database.connections.application.statement_effects import may_leave_session_state

_MIN_PAUSE_SECONDS = 0.5
"""Below the shortest ``wait_timeout``, which is a second."""


@contextmanager
def reconnecting_after_pauses() -> Iterator[None]:
    """Watch this thread's MySQL connections during the block."""
    with ExitStack() as stack:
        for alias in connections:
            try:
                wrapper = connections[alias]
            except ImproperlyConfigured:
                # A worker needn't have the driver of a database that it never uses.
                continue
            if wrapper.vendor == "mysql":
                stack.enter_context(_Reconnector(wrapper).installed())
        yield


class _Reconnector:
    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._connect: Callable[[], None] = wrapper.connect
        self._check_health: Callable[[], None] = wrapper.close_if_health_check_failed
        self._create_cursor: Callable[..., Any] = wrapper.create_cursor
        self._used_at = -math.inf
        self._has_state = False
        self._lost: list[Any] = []

    @contextmanager
    def installed(self) -> Iterator[None]:
        overrides = {
            "connect": self._connect_afresh,
            # Django runs its health check before it creates a cursor or begins a transaction.
            "close_if_health_check_failed": self._before_use,
            "create_cursor": self._create_watched_cursor,
        }
        attributes = vars(self._wrapper)
        previous = {name: attributes[name] for name in overrides if name in attributes}
        attributes.update(overrides)
        # execute_wrapper() removes the last wrapper, which may be one that a connection_created receiver has added.
        self._wrapper.execute_wrappers.insert(0, self._execute)
        try:
            yield
        finally:
            self._wrapper.execute_wrappers.remove(self._execute)
            for name in overrides:
                del attributes[name]
            attributes.update(previous)
            for connection in self._lost:
                with suppress(self._wrapper.Database.Error):
                    connection.close()

    def _connect_afresh(self) -> None:
        self._used_at = time.monotonic()
        self._connect()
        # The next connection would be set up in the same way.
        self._has_state = False

    def _before_use(self) -> None:
        self._close_if_lost()
        self._check_health()

    def _create_watched_cursor(self, *arguments: Any, **keywords: Any) -> Any:
        # Django doesn't pass callproc() to the execute wrappers.
        cursor = self._create_cursor(*arguments, **keywords)
        cursor.callproc = functools.partial(self._call_procedure, cursor.callproc)
        return cursor

    def _call_procedure(self, callproc: Callable[..., Any], *arguments: Any) -> Any:
        self._has_state = True
        return callproc(*arguments)

    def _execute(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        self._close_if_lost()
        cursor = context["cursor"]
        if any(cursor.connection is each for each in self._lost):
            # The task has kept its cursor during the pause.
            cursor.cursor = self._wrapper.cursor().cursor
        self._has_state = self._has_state or may_leave_session_state(sql)
        try:
            return execute(sql, parameters, many, context)
        finally:
            # A slow statement is no pause, and a ping after it would reset ROW_COUNT().
            self._used_at = time.monotonic()

    def _close_if_lost(self) -> None:
        wrapper = self._wrapper
        now = time.monotonic()
        has_paused = now - self._used_at >= _MIN_PAUSE_SECONDS
        self._used_at = now
        is_replaceable = wrapper.autocommit and not wrapper.in_atomic_block and not self._has_state
        if not has_paused or not is_replaceable or wrapper.connection is None:
            return
        try:
            # is_usable() would let PyMySQL reconnect by itself, without Django's setup of the session.
            # mysqlclient doesn't reconnect by default, and has deprecated the argument.
            wrapper.connection.ping(*[False] if wrapper.Database.__name__ == "pymysql" else [])
        except wrapper.Database.Error:
            # Close it later, because mysqlclient can't close a cursor whose connection is closed.
            self._lost.append(wrapper.connection)
            wrapper.connection = None
