"""The documented limits that a chaos run or a schedule may meet without failing.

``chaos/accounts.py`` and ``schedules/excuses.py`` have the exact conditions, which depend on what each can observe.
Tests check that every quote is in the manual, and that no excuse covers a fault that merely resembles its case.
"""

from __future__ import annotations

import enum

__all__ = ["CHAOS_EXCUSES", "SCHEDULE_EXCUSES", "Excuse"]


class UsedBy(enum.Flag):
    CHAOS = enum.auto()
    SCHEDULES = enum.auto()
    BOTH = CHAOS | SCHEDULES


class Excuse(enum.Enum):
    """An allowed anomaly, with its label for the report, the manual page that allows it, and a quote from that page."""

    TRIMMED = (
        UsedBy.BOTH,
        "trimmed",
        "running/failovers.md",
        "resends only events that are within the stream's retention period",
    )
    SLIPPED_IN = (
        UsedBy.BOTH,
        "slipped in",
        "concepts/rare-limits.md",
        "if the new 6 reaches Redis before the relay notices the failover, Redis accepts it",
    )
    RECORDED_AGAIN = (
        UsedBy.BOTH,
        "recorded again",
        "concepts/rare-limits.md",
        "can reach a subscription twice,** unless its channel has no key. A projection applies it only once",
    )
    SENT_AGAIN = (
        UsedBy.BOTH,
        "trimmed and sent again",
        "concepts/rare-limits.md",
        "other readers see it after newer events",
    )
    GONE_BEFORE_THE_LOOK = (
        UsedBy.BOTH,
        "gone before the relay looked",
        "running/failovers.md",
        "Redis trimmed or lost it before the worker looked",
    )
    LOST_BY_REDIS = (
        UsedBy.CHAOS,
        "lost by Redis",
        "running/failovers.md",
        "If Redis loses a direct event, it's gone, even for consumers",
    )
    OTHER_REDIS = (
        UsedBy.CHAOS,
        "on the other Redis",
        "concepts/rare-limits.md",
        "receives direct events only from its own",
    )
    REPEATED_BY_SENDER = (
        UsedBy.CHAOS,
        "repeated by its sender",
        "concepts/rare-limits.md",
        "A retry with `once=True` can arrive twice",
    )
    OLDER_COPY = (
        UsedBy.CHAOS,
        "back with an older copy",
        "concepts/rare-limits.md",
        "One can arrive late, if Redis reverts to an older copy",
    )
    HANDLING_LOST = (
        UsedBy.CHAOS,
        "handling lost",
        "running/failovers.md",
        "A direct event is handled again only if Redis still has it",
    )
    RELOADED = (UsedBy.CHAOS, "told to load again", "concepts/guarantees.md", "and must reload its state")
    NOT_RECOVERED = (
        UsedBy.CHAOS,
        "not recovered on a durable stream",
        "concepts/guarantees.md",
        "Direct events on a [durable stream]",
    )
    UNDONE = (
        UsedBy.CHAOS,
        "undone",
        "running/failovers.md",
        "Clients, subscriptions, projections and webhooks may already have received it",
    )
    FORGOTTEN_SENDING = (
        UsedBy.CHAOS,
        "sending forgotten",
        "concepts/rare-limits.md",
        "and Redis then loses the event, the relay sends it again as if for the first time",
    )
    BEFORE_THE_SUBSCRIPTION = (
        UsedBy.CHAOS,
        "older than the subscription",
        "concepts/rare-limits.md",
        "A subscription skips a repaired event that was first sent before it started",
    )
    LEFT_BEHIND = (
        UsedBy.CHAOS,
        "left behind in a move",
        "running/failovers.md",
        "After a move to another Redis, a projection includes only those events",
    )
    REFUSED = (
        UsedBy.SCHEDULES,
        "refused",
        "concepts/rare-limits.md",
        "The event becomes a dead letter after `max_attempts` failures",
    )
    CLEANED_UP = (
        UsedBy.SCHEDULES,
        "cleaned up",
        "concepts/rare-limits.md",
        "has deleted the events, because a consumer is over a week behind",
    )
    CANNOT_TELL = (
        UsedBy.SCHEDULES,
        "cannot tell",
        "concepts/rare-limits.md",
        "the worker can't always tell whether the cleanup has deleted the lost events",
    )
    FORGOTTEN = (
        UsedBy.SCHEDULES,
        "forgotten",
        "concepts/rare-limits.md",
        "It is added a second time, and consumers skip it",
    )
    MARKING_LOST = (
        UsedBy.SCHEDULES,
        "marking lost",
        "concepts/rare-limits.md",
        "has passed and the worker hasn't detected the restore",
    )
    TRIMMED_UNREAD = (
        UsedBy.SCHEDULES,
        "trimmed unread",
        "api/relay.md",
        "if entries were trimmed before they were read",
    )
    SENT_LATE = (
        UsedBy.SCHEDULES,
        "sent late",
        "concepts/rare-limits.md",
        "A frozen process sends it over a minute after the failover",
    )
    UNKNOWN_SERVER = (
        UsedBy.SCHEDULES,
        "unknown server",
        "concepts/rare-limits.md",
        "before any process has registered it in Redis",
    )
    LOOKS_DELETED = (UsedBy.SCHEDULES, "looks deleted", "concepts/rare-limits.md", "the restore lost only five seconds")
    LOOKS_CLEANED_UP = (
        UsedBy.SCHEDULES,
        "looks cleaned up",
        "concepts/rare-limits.md",
        "a cleanup ran first and the events were older than",
    )
    GIVEN_UP = (
        UsedBy.SCHEDULES,
        "given up",
        "concepts/rare-limits.md",
        "if it was past its retention period and no consumer needed it",
    )
    REPLACED_AGAIN = (UsedBy.SCHEDULES, "replaced again", "concepts/rare-limits.md", "the worker resends it once more")
    LEASE_LOST = (UsedBy.SCHEDULES, "lease lost", "guides/webhooks.md", "dies or loses its lease")

    def __init__(self, used_by: UsedBy, title: str, page: str, words: str) -> None:
        self.used_by = used_by
        self.title = title
        self.page = page
        self.words = words

    def __str__(self) -> str:
        return self.title


CHAOS_EXCUSES = tuple(each for each in Excuse if UsedBy.CHAOS in each.used_by)
SCHEDULE_EXCUSES = tuple(each for each in Excuse if UsedBy.SCHEDULES in each.used_by)
