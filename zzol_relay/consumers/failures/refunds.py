"""The rule for tasks with ``compensates=True``: no event is both paid and refunded.

Two facts in the event's row in ``relay_failure`` enforce it, for live events, replays and republished events alike:

- Whether any call has succeeded (see ``Success``). A refund begins only if it is certain that none has.
- The decision to give up, which is stored before the refund runs. From then on, no call is made.

A crash between a successful call and the write that stores its success is the one gap.
"""

from __future__ import annotations

import enum

from zzol_relay.base.database.failed_attempts import CallHistory, Success
from zzol_relay.base.errors import RelayError
from zzol_relay.base.reporting.error_report import MAX_ERROR

REFUND_FAILED = "; then on_give_up failed: "


class Plan(enum.Enum):
    """What an event's next attempt may run."""

    CALL_OR_REFUND = enum.auto()
    """The call, and the refund if the call raises ``GiveUp``."""
    CALL = enum.auto()
    REFUND = enum.auto()
    NOTHING = enum.auto()


class UnclearRefundError(RelayError):
    """A replay can neither call nor refund, because the other may have taken effect."""

    def __init__(self, gave_up: str) -> None:
        super().__init__(
            "this replay made no call and no refund, because a refund may have begun and a call may have succeeded;"
            f" settle the event by hand, and discard it. It gave up with {gave_up}"
        )


def plan_replay(history: CallHistory, letter_error: str) -> Plan:
    """Decide what a dead letter's replay runs. The operator's tools ask this too."""
    if history.give_up_error is None:
        return Plan.CALL_OR_REFUND if history.success is Success.NONE else Plan.CALL
    # A replay by release 2.1 made the call, and replaced the dead letter's error. These words show that none did.
    is_never_replayed = history.success is Success.UNKNOWN and REFUND_FAILED in letter_error
    return Plan.REFUND if history.success is Success.NONE or is_never_replayed else Plan.NOTHING


def plan_retry(history: CallHistory) -> Plan:
    """Like ``plan_replay``, for an event that is still being retried."""
    if history.give_up_error is None:
        return plan_replay(history, "")
    return Plan.NOTHING if refusal(history) else Plan.REFUND


def refusal(history: CallHistory) -> str:
    """Return a suffix for the error that says why ``on_give_up`` must not run, or '' if it may."""
    if history.success is Success.SOME or history.give_up_error is None:
        return "; not refunded, because an earlier call may have succeeded"
    return ""


def with_suffix(error: str, suffix: str) -> str:
    """Join the two, so that at least half of the maximum length is left for the suffix."""
    room = max(MAX_ERROR // 2, MAX_ERROR - len(suffix))
    return (error[:room] + suffix)[:MAX_ERROR]
