"""Decides what a consumer does with an event, from the event's sequence and what the inbox knows. Pure functions."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

GapPolicy = Literal["apply", "wait"]
"""What to do with an event if earlier sequences of its channel are missing. ``apply``: handle it at once, with
``event.gap`` set. ``wait``: wait for the missing events, for a limited time."""

ReplayPolicy = Literal["apply", "decline"]
"""What to do with a replayed event if later events of its channel were handled already."""

_WITHOUT_EFFECT = ("stale", "dead", "declined")
"""Inbox outcomes of events that the handler has not applied, so a replay may still apply them."""


class Decision(StrEnum):
    """What to do with an event."""

    APPLY = "apply"
    DUPLICATE = "duplicate"
    """It was handled before."""
    STALE = "stale"
    """A later event of its channel was handled before. Ignore it."""
    DECLINED = "declined"
    """A replayed event that is stale, and the consumer declared ``on_replay="decline"``."""
    WAIT = "wait"
    """An earlier event is missing and may still come."""
    BLOCKED = "blocked"
    """An earlier event is a dead letter, and the consumer declared ``on_dead_letter="block"``."""
    IGNORED = "ignored"
    """The consumer does not handle its type or its version."""


def decide(
    sequence: int | None,
    checkpoint: int,
    outcome: str | None,
    on_gap: GapPolicy,
    *,
    waited: bool = False,
    replayed: bool = False,
    on_replay: ReplayPolicy = "apply",
) -> Decision:
    """Decide what to do with one event of a channel.

    ``sequence`` is the event's, None if it has none. ``checkpoint`` is the last sequence that was handled in the
    channel, 0 if none was. ``outcome`` is what the inbox recorded for this event before. ``waited``: the event has
    waited for earlier ones long enough.
    """
    if is_done(outcome, replayed):
        return Decision.DUPLICATE
    if sequence is None:
        return Decision.APPLY
    if sequence <= checkpoint:
        if not replayed:
            return Decision.STALE
        if on_replay == "decline":
            return Decision.DECLINED
        return Decision.APPLY
    if must_wait(sequence, checkpoint, on_gap, waited=waited):
        return Decision.WAIT
    return Decision.APPLY


def must_wait(sequence: int, checkpoint: int, on_gap: GapPolicy, *, waited: bool) -> bool:
    """Whether the event waits for earlier ones. Even the first event of a channel does: they may arrive after it."""
    return on_gap == "wait" and not waited and sequence > checkpoint + 1


def is_done(outcome: str | None, replayed: bool) -> bool:
    """Whether the event needs no handling. A replayed event is handled again if it had no effect the first time."""
    return outcome is not None and not (replayed and outcome in _WITHOUT_EFFECT)


def has_gap(sequence: int | None, checkpoint: int) -> bool:
    """Whether events are missing between the checkpoint and this event.

    A consumer that has handled nothing of a channel yet starts anywhere, without a gap.
    """
    return sequence is not None and 0 < checkpoint < sequence - 1


def next_checkpoint(checkpoint: int, sequence: int | None, *, replayed: bool) -> int:
    """The channel's checkpoint after the event was handled. It never decreases.

    A replayed event moves the checkpoint only if it is the very next one. Otherwise events between the two, which may
    still be in flight, would be ignored as stale. At checkpoint 4, a replayed 5 moves it, and a replayed 7 does not.
    """
    if sequence is None or sequence <= checkpoint or (replayed and sequence > checkpoint + 1):
        return checkpoint
    return sequence


def checkpoint_after_ignored(checkpoint: int, sequence: int, *, waited: bool) -> int:
    """The channel's checkpoint after an event that the consumer ignores for its type or version.

    It does not jump over missing events: the handler may know them, so its next event has to show the gap. But a new
    channel begins anywhere. Otherwise each of its ignored events would wait for the earlier ones again.
    At checkpoint 4, an ignored 5 moves it, and an ignored 7 does not.
    """
    is_next = sequence == checkpoint + 1
    begins_channel = waited and not checkpoint
    return sequence if is_next or begins_channel else checkpoint
