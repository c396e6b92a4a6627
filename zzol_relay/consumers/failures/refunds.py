"""The rule for tasks with ``compensates=True``: no event is both paid and refunded.

Two facts in the event's row in ``relay_failure`` enforce it, for live events, replays and republished events alike:

- Whether any call has succeeded (see ``Success``). A refund begins only if it is certain that none has.
- The decision to give up, which is stored before the refund runs. From then on, no call is made.

A crash between a successful call and the write that stores its success is the one gap.
"""

from __future__ import annotations

from zzol_relay.base.database.failed_attempts import CallHistory, Success
from zzol_relay.base.errors import RelayError
from zzol_relay.base.reporting.error_report import MAX_ERROR

REFUND_FAILED = "; then on_give_up failed: "


class UnclearRefundError(RelayError):
    """A replay can neither call nor refund, because the other may have taken effect."""

    def __init__(self, gave_up: str) -> None:
        super().__init__(
            "this replay made no call and no refund, because a refund may have begun and a call may have succeeded;"
            f" settle the event by hand, and discard it. It gave up with {gave_up}"
        )


def refusal(history: CallHistory) -> str:
    """Return a suffix for the error that says why ``on_give_up`` must not run, or '' if it may."""
    if history.success is Success.SOME or history.give_up_error is None:
        return "; not refunded, because an earlier call may have succeeded"
    return ""


def with_suffix(error: str, suffix: str) -> str:
    """Join the two, so that at least half of the maximum length is left for the suffix."""
    room = max(MAX_ERROR // 2, MAX_ERROR - len(suffix))
    return (error[:room] + suffix)[:MAX_ERROR]
