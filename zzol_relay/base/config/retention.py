"""How long the outbox protects an event that a consumer hasn't handled."""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings


def max_hold_seconds(settings: Settings, keep: float = 0.0) -> float:
    """Return the maximum number of seconds that the outbox keeps an event that a consumer group hasn't handled.

    The inbox remembers events for just as long. Otherwise, repairing Redis data loss would make the other groups handle
    them a second time.
    """
    return max(settings.inbox_retention, settings.retention, keep)
