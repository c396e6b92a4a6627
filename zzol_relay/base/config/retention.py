"""How long the outbox protects an event that a repair may have to resend."""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings

REPAIR_GRACE_SECONDS = 60.0
"""Lost events are still resent this long after they expire, so that live readers receive them after an outage."""


def row_retention(keep: float, retention: float) -> float:
    """Return for how many seconds a stream needs its outbox rows: its ``keep``, or while a repair resends them.

    A stream that keeps its entries forever has only its ``keep``, or its rows could never be deleted.
    """
    return max(keep, retention + REPAIR_GRACE_SECONDS if retention else 0.0)


def max_hold_seconds(settings: Settings, keep: float = 0.0) -> float:
    """Return the maximum number of seconds that the outbox keeps an event that a consumer group hasn't handled.

    The inbox remembers events for just as long. Otherwise, repairing Redis data loss would make the other groups handle
    them a second time.
    """
    return max(settings.inbox_retention, settings.retention, keep)
