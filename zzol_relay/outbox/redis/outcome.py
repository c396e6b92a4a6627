"""The result of publishing an outbox event to Redis, or of looking it up."""

from __future__ import annotations

import dataclasses
from enum import StrEnum


class OutcomeKind(StrEnum):
    """What happened to an event. ``Outcome.detail`` says more."""

    PUBLISHED = "PUBLISHED"
    """The entry was added. ``detail`` is its id."""
    DUPLICATE = "DUPLICATE"
    """The event was in the stream already. ``detail`` is its entry id."""
    PAST = "PAST"
    """The sequence is not above the channel's last one, and nothing proves that this event was ever sent."""
    SHARD_CLOSED = "HELD"
    """The database has lost commits, and the worker has not finished with this shard. The script replies HELD."""
    DEFERRED = "DEFERRED"
    """The event before it in the channel is not in the stream yet."""
    GAP = "GAP"
    """The database says that the events before it are done, but Redis lacks one of them."""
    EPOCH = "EPOCH"
    """Redis lost data after the order was proven, so it must be proven again."""
    UNAVAILABLE = "UNAVAILABLE"
    """Redis did not respond, or refuses every command. The entry may be in the stream or not."""
    SHARD_UNUSABLE = "SHARD_UNUSABLE"
    """Redis is up, but this shard does not accept entries."""
    EVENT_REFUSED = "EVENT_REFUSED"
    """Redis refused only this event. ``detail`` is the error."""
    UNDECIDED = "UNDECIDED"
    """``publish_within`` could not decide in one round trip. Retry with ``publish``."""


@dataclasses.dataclass(slots=True)
class Outcome:
    """What happened to one event. ``OutcomeKind`` describes ``detail``.

    ``is_covered``: the same call of the script has added this entry and a later one. Redis loses the end of a stream,
    so it cannot lose this entry and keep that one.

    ``last_setback``: for PAST, the time of the last lossy database failover that the shard knows of, or 0.
    """

    kind: OutcomeKind
    detail: str = ""
    is_covered: bool = dataclasses.field(default=False, compare=False)
    last_setback: int = 0

    @property
    def last_sequence(self) -> int:
        """For PAST and DEFERRED: the last sequence that Redis has of the channel."""
        return int(self.detail)
