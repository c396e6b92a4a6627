"""Run a consumer's handlers inside Django's ``atomic()``.

The inbox is written on the same connection, so it commits atomically with the handler's changes.
"""

from __future__ import annotations

import functools
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from django import db
from django.db import connections, transaction

from zzol_relay.base.database.connections.errors import RolledBackError, is_denied, is_outage
from zzol_relay.base.errors import RelayError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.handler_calls import converting_exit_exceptions
from zzol_relay.consumers.sessions import ForeignScope
from zzol_relay.consumers.sql.committing_statements import refuse_commit
from zzol_relay.consumers.sql.current_database import CurrentDatabase
from zzol_relay.consumers.sql.driver import send_to_driver
from zzol_relay.consumers.sql.reservation import HANDLER_SAVEPOINT, Reservation
from zzol_relay.consumers.transactions.savepoint import ROLLED_BACK, HandlerOutcome, end_savepoint
from zzol_relay.django.databases import borrowed
from zzol_relay.django.idle_limit import limit_idle_time
from zzol_relay.django.replicas import reading_from_primary
from zzol_relay.django.threads import close, like_a_request
from zzol_relay.django.transactions import discard_deferred, waits_for_commit

_log = get_logger("zzol_relay.consumer")

_MARKED = (
    "the handler has caught an error of the database, or called set_rollback(), so Django undoes its changes;"
    " put the step that may fail into 'with transaction.atomic():', or raise RejectedError"
)
_LEFT_OPEN = "the handler has left an atomic() block open, perhaps in a generator that it did not finish"


@contextmanager
def handler_transaction(alias: str, handler: Callable[[InboundEvent], object]) -> Iterator[ForeignScope]:
    """Open a READ COMMITTED transaction on this thread's connection, and commit it when the block ends."""
    wrapper: Any = connections[alias]
    with like_a_request(keep=alias), reading_from_primary():
        try:
            with ExitStack() as stack:
                _begin(wrapper, stack)
                scope = _Scope(wrapper, handler)
                yield scope
                # Log on_commit() errors instead of raising them. The events are committed by then, so an error must not
                # count as a handler failure or skip other events' callbacks.
                wrapper.run_on_commit = [
                    (savepoints, functools.partial(_call_and_log, callback), False)
                    for savepoints, callback, _ in wrapper.run_on_commit
                ]
                if wrapper.run_on_commit and scope.idle_limit is not None:
                    # Nothing pings the connection during a slow callback, which holds no locks anyway.
                    wrapper.run_on_commit.insert(0, (set(), scope.idle_limit.lift, False))
        except Exception as error:
            if is_outage(error) or is_denied(error):
                # Reconnect even if the connection works: its server may now be read-only, or its privileges stale.
                close(wrapper)
            raise


def _begin(wrapper: Any, stack: ExitStack) -> None:
    # Ignore CONN_MAX_AGE = 0, Django's default, which would mean reconnecting for every event.
    if wrapper.settings_dict["CONN_MAX_AGE"] and wrapper.close_at is not None and time.monotonic() >= wrapper.close_at:
        close(wrapper)
    for was_idle in (wrapper.connection is not None, False):
        try:
            if not wrapper.get_autocommit():
                # With AUTOCOMMIT = False, atomic() would not commit.
                wrapper.set_autocommit(True)
            stack.enter_context(transaction.atomic(using=wrapper.alias))
            break
        except db.Error:
            close(wrapper)
            # Retry once if the connection was reused, because servers and proxies close idle connections.
            if not was_idle:
                raise
    if wrapper.vendor == "mysql" and wrapper.isolation_level != "read committed":
        with wrapper.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")


def _call_and_log(callback: Callable[[], object]) -> None:
    try:
        with converting_exit_exceptions():
            callback()
    except Exception:
        _log.exception("a handler's on_commit callback failed after the commit, so the event is not retried")


@contextmanager
def _leaving_no_atomic_open(wrapper: Any) -> Iterator[None]:
    """Roll back any ``atomic()`` blocks that the handler leaves open.

    Otherwise Django would exit the leaked block instead of ours, and would never commit on this thread again.
    """
    depth = len(wrapper.atomic_blocks)
    try:
        yield
        if len(wrapper.atomic_blocks) > depth:
            raise RelayError(_LEFT_OPEN)
    except Exception as error:
        if len(wrapper.atomic_blocks) > depth:
            # Close the handler's generators now. If collected later, they would exit another transaction's block.
            traceback.clear_frames(error.__traceback__)
        for block in reversed(wrapper.atomic_blocks[depth:]):
            block.__exit__(type(error), error, None)
        raise


class _Scope:
    def __init__(self, wrapper: Any, handler: Callable[[InboundEvent], object]) -> None:
        self._wrapper = wrapper
        self.connection = borrowed(wrapper)
        # This comes first, because mysqlclient gets no command hook once the idle limit has replaced its methods.
        self._current_database = CurrentDatabase(self.connection, is_pooled=False)
        self.idle_limit = limit_idle_time(wrapper, self.connection.dialect)
        self._handler = handler

    def call_handler(self, event: InboundEvent) -> object:
        pings = nullcontext() if self.idle_limit is None else self.idle_limit.allowing_pings()
        with self._wrapper.execute_wrapper(self._check_statement), pings:
            return self._handler(event)

    def keep_alive(self) -> None:
        if self.idle_limit is not None:
            self.idle_limit.keep_alive()

    def _check_statement(self, execute: Callable[..., Any], statement: Any, *arguments: Any) -> Any:
        refuse_commit(statement, self.connection.dialect)
        self._current_database.before_statement(self.connection, statement)
        return execute(statement, *arguments)

    def keeps_isolation_level(self) -> bool:
        return True

    def flush(self) -> None:
        """Do nothing, because Django buffers no writes."""

    def prepare_for_next(self) -> None:
        """Do nothing, because Django caches no objects."""

    def allows_next(self) -> bool:
        # Don't share a transaction that has commit callbacks or recorded events. The callbacks must run before the next
        # handler, and that handler must not wait for a row lock while the events' channels are locked.
        return not self._wrapper.run_on_commit and not waits_for_commit(self._wrapper)

    def may_commit_after_failure(self) -> bool:
        """Return True, because ``savepoint`` discards a failed handler's callbacks."""
        return True

    @contextmanager
    def savepoint(self, was_committed: Callable[[], bool], reservation: Reservation | None) -> Iterator[HandlerOutcome]:
        wrapper = self._wrapper
        if reservation is None:
            send_to_driver(self.connection, f"SAVEPOINT {HANDLER_SAVEPOINT}")
        outcome = HandlerOutcome()
        try:
            with self._current_database.around_handler(), _leaving_no_atomic_open(wrapper):
                yield outcome
                if wrapper.needs_rollback:
                    # Django would silently roll back the handler's changes, and the event would count as applied.
                    raise RelayError(_MARKED) from wrapper.rollback_exc
        except Exception as error:
            outcome.error = error
            # Any callbacks are this handler's, because a successful handler with one is the last in its transaction.
            wrapper.run_on_commit.clear()
            discard_deferred(wrapper)
        if wrapper.closed_in_transaction:
            raise RolledBackError(ROLLED_BACK) from outcome.error
        outcome.committed = end_savepoint(self.connection, outcome.error, was_committed, reservation)
        wrapper.set_rollback(False)
