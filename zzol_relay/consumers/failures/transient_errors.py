"""Recognize errors that don't use up an attempt.

Only the raised exception is checked, not its cause. A handler that wraps an error with ``raise ... from`` has made its
own decision about what the failure means.
"""

from __future__ import annotations

from zzol_relay.base.database.connections.errors import is_denied, is_missing_table, is_outage, is_retryable
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.retry_policy import RetryLater


def is_unavailable(error: BaseException, *, has_begun: bool = True) -> bool:
    """Return whether the error means a dependency is unavailable. ``has_begun`` is True if the handler was called."""
    if is_denied(error):
        # If the handler hasn't started, access to the inbox was denied, which affects every event.
        return not has_begun
    # A missing table usually means that a migration has not run yet.
    return is_outage(error) or is_missing_table(error) or isinstance(error, BrokerUnavailableError)


def may_be_free(error: BaseException, *, is_from_call: bool) -> bool:
    """Return False if the error uses an attempt whatever it says. No rollback undoes the call of a task's function."""
    return not is_from_call or isinstance(error, RetryLater)


def transient_member(group: ExceptionGroup[Exception], *, is_from_call: bool = False) -> Exception | None:
    """Return the exception in ``group`` that determines the retry delay, or None unless all of them are transient."""
    waits: list[RetryLater] = []
    outages: list[Exception] = []
    conflicts: list[Exception] = []
    for error in _errors_in(group):
        if not may_be_free(error, is_from_call=is_from_call):
            return None
        if isinstance(error, RetryLater):
            waits.append(error)
        elif is_unavailable(error):
            outages.append(error)
        elif is_retryable(error):
            conflicts.append(error)
        else:
            return None
    if waits:
        return max(waits, key=lambda wait: wait.after)
    return (outages or conflicts)[0]


def _errors_in(error: Exception) -> list[Exception]:
    if isinstance(error, ExceptionGroup):
        return [each for member in error.exceptions for each in _errors_in(member)]
    return [error]
