"""Call the handler inside an open transaction, and track whether another call may share that transaction."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from typing import Any, NoReturn

from zzol_relay.base.background.user_code import clear_stray_cancellations
from zzol_relay.base.errors import ForbiddenTransitionError, RejectedError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.failures.transient_errors import transient_member
from zzol_relay.consumers.monitoring.handler_span import HandlerSpan
from zzol_relay.consumers.sessions import Scope
from zzol_relay.consumers.sql.inbox import Inbox, LaneProgress
from zzol_relay.consumers.transactions.sharing import IncompleteRollbackError

_TIME_SLICE_SECONDS = 0.5
"""A transaction's time budget. Another handler starts only if it fits, assuming it takes as long as the last one."""


class HandlerExitError(Exception):
    """The handler raised something that would end its thread or task, such as ``SystemExit``."""


class OutOfOrderError(Exception):
    """A state machine refused an event that arrived out of order.

    The event becomes a dead letter instead of being rejected, so an operator can replay it after the missing events.
    """


class PartlyCommittedError(Exception):
    """The handler failed after SQL had committed some of its writes, so a retry would repeat them."""

    def __init__(self, error: Exception) -> None:
        super().__init__(
            f"the handler raised {type(error).__name__} after a statement, such as a procedure call, had committed its"
            " earlier writes; undo them before you replay the event"
        )
        self.__cause__ = error
        self.__traceback__ = error.__traceback__


class _ConvertingExits:
    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # StopIteration must be converted too, because it can't be set as a future's exception.
        if error is None or (isinstance(error, Exception) and not isinstance(error, StopIteration)):
            return
        task = _current_task()
        if task is not None:
            # Propagate exceptions that really are meant to stop the task.
            cancelled = isinstance(error, asyncio.CancelledError) and clear_stray_cancellations()
            if cancelled or isinstance(error, GeneratorExit | KeyboardInterrupt):
                return
        raise HandlerExitError(repr(error)) from error


def converting_exit_exceptions() -> contextlib.AbstractContextManager[None]:
    """Convert exceptions that would end the handler's thread or task into ``HandlerExitError``."""
    return _ConvertingExits()


def raise_unwrapped(group: ExceptionGroup[Exception], *, is_from_call: bool = False) -> NoReturn:
    """Raise ``group``, or one of its members if all are transient, so that a TaskGroup doesn't cost them an attempt."""
    member = transient_member(group, is_from_call=is_from_call)
    if member is None:
        raise group
    raise member from member.__cause__


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


class HandlerCalls:
    """Makes the handler calls for one transaction, each in its own savepoint unless its event has a reservation.

    Attributes:
        applied: The number of successful calls.
        seconds: The total duration of all calls, excluding the inbox and savepoint statements.
        was_committed: Whether a handler ran a statement that commits, which releases the channel locks.
        needs_commit: Whether the transaction must commit before another handler runs (see ``sharing``).
    """

    def __init__(self, scope: Scope, inbox: Inbox, span: HandlerSpan, *, shares: bool) -> None:
        self._scope = scope
        self._inbox = inbox
        self._span = span
        self._shares = shares
        self._slice_ends = time.monotonic() + _TIME_SLICE_SECONDS
        self._last_seconds = 0.0
        self.applied = 0
        self.seconds = 0.0
        self.was_committed = False
        self.needs_commit = False

    @property
    def has_begun(self) -> bool:
        return self._span.has_begun

    @property
    def can_continue(self) -> bool:
        if self.was_committed or self.needs_commit:
            return False
        is_slice_used_up = self.applied and time.monotonic() + self._last_seconds > self._slice_ends
        return not is_slice_used_up

    def apply(self, event: InboundEvent, progress: LaneProgress) -> Exception | None:
        """Run the handler, and return None on success.

        On failure, return the error if only this call's changes were rolled back. Otherwise raise an exception.
        """
        scope = self._scope
        self._inbox.stamp(scope.connection, progress)
        was_committed = functools.partial(self._inbox.has_stamp, scope.connection, progress)
        with scope.savepoint(was_committed, progress.reservation) as outcome:
            began = time.monotonic()
            self._span.begin(event)
            try:
                self._call_handler(event)
                scope.flush()
            finally:
                self._last_seconds = time.monotonic() - began
                self.seconds += self._last_seconds
        error = outcome.error
        self.was_committed = outcome.committed
        if error is None:
            self.applied += 1
            self.needs_commit = not (self._shares and scope.allows_next())
            if not self.needs_commit:
                scope.prepare_for_next()
        elif self.was_committed and not isinstance(error, RejectedError):
            error = PartlyCommittedError(error)
        elif self.applied and not self.was_committed and not scope.may_commit_after_failure():
            raise IncompleteRollbackError from error
        # If this handler forces a commit, leave its span open so that it includes the commit listeners' work.
        if not self.needs_commit:
            self._span.end(error)
        return error

    def _call_handler(self, event: InboundEvent) -> None:
        try:
            with converting_exit_exceptions():
                self._scope.call_handler(event)
        except ForbiddenTransitionError as error:
            if event.gap:
                advice = "events before it are missing: replay them first, then this one"
            elif event.replayed:
                advice = "if events before it are missing too, replay them first"
            else:
                raise
            raise OutOfOrderError(f"{error}; {advice}") from error
        except ExceptionGroup as group:
            raise_unwrapped(group)
