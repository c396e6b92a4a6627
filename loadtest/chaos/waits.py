"""Handlers of a chaos run that ask to wait."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from zzol_relay import InboundEvent, RetryLater

__all__ = ["wait_for_some"]

_ONE_IN = 100
_OUTAGE = timedelta(seconds=2)


def wait_for_some(event: InboundEvent) -> None:
    """Defer some events, chosen by the event so that all workers agree.

    If waits counted as attempts, these would exhaust them.
    """
    assert event.event_id is not None
    assert event.occurred_at is not None
    if event.event_id.int % _ONE_IN == 0 and datetime.now(UTC) < event.occurred_at + _OUTAGE:
        raise RetryLater("this handler waits sometimes, on purpose", after=0.1)
