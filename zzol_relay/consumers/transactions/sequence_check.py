"""Pure functions that decide what to do with an event, based on its sequence number and the inbox state."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

GapPolicy = Literal["apply", "wait"]
"""What to do with an event if earlier events in its channel are missing.

- ``apply``: handle the event immediately, with ``event.gap`` set.
- ``wait``: wait a limited time for the missing events.
"""

ReplayPolicy = Literal["apply", "decline"]
"""What to do with a late event after the handler has applied a later event of its channel.

- ``decline``: keep the event as a dead letter, because it could overwrite newer data.
- ``apply``: handle it anyway.
"""

_WITHOUT_EFFECT = ("stale", "dead", "declined")
"""Inbox outcomes that allow a replay, because the event had no effect. Only earlier releases stored ``declined``."""


class Decision(StrEnum):
    """What to do with an event."""

    APPLY = "apply"
    DUPLICATE = "duplicate"
    """The event has already been handled."""
    STALE = "stale"
    """The event is skipped because a later event in its channel has already been handled."""
    DECLINED = "declined"
    """The event must become a dead letter, because a later event in its channel has been applied."""
    WAIT = "wait"
    """An earlier event is missing and may still come."""
    BLOCKED = "blocked"
    """An earlier event is a dead letter, and the consumer declared ``on_dead_letter="block"``."""
    IGNORED = "ignored"
    """The consumer doesn't handle the event's type."""


def decide(
    sequence: int | None,
    checkpoint: int,
    outcome: str | None,
    on_gap: GapPolicy,
    *,
    gap_timed_out: bool = False,
    replayed: bool = False,
    is_declined: bool = False,
) -> Decision:
    """Decide what to do with one event in a channel.

    - ``sequence``: the event's sequence number, if it has one.
    - ``checkpoint``: the last sequence number handled in the channel, or 0 if there is none.
    - ``outcome``: the outcome already stored in the inbox for this event, if any.
    - ``gap_timed_out``: whether the event's wait for missing predecessors has timed out.
    - ``is_declined``: the result of ``declines``.
    """
    if is_done(outcome, replayed):
        return Decision.DUPLICATE
    if sequence is None:
        return Decision.APPLY
    if sequence <= checkpoint and not replayed:
        return Decision.STALE
    if is_declined:
        return Decision.DUPLICATE if outcome == "dead" else Decision.DECLINED
    if must_wait(sequence, checkpoint, on_gap, gap_timed_out=gap_timed_out):
        return Decision.WAIT
    return Decision.APPLY


def declines(on_replay: ReplayPolicy, sequence: int | None, last_applied: int) -> bool:
    """Return whether the consumer refuses the event because it has applied a later one in the same channel."""
    return on_replay == "decline" and sequence is not None and sequence < last_applied


def must_wait(sequence: int, checkpoint: int, on_gap: GapPolicy, *, gap_timed_out: bool) -> bool:
    """Return whether the event must wait for missing predecessors.

    This applies even to the first event received in a channel, because earlier events may still arrive. It also applies
    to numbers that the recorded events skip: a late direct event may have one, and would be dropped as stale.
    """
    return on_gap == "wait" and not gap_timed_out and sequence > checkpoint + 1


def is_done(outcome: str | None, replayed: bool) -> bool:
    """Return whether the event needs no more handling. An event that had no effect can still be replayed."""
    return outcome is not None and not (replayed and outcome in _WITHOUT_EFFECT)


def has_gap(sequence: int | None, checkpoint: int, *, previous: int | None = None) -> bool:
    """Return whether events are missing between the checkpoint and this event.

    The first event that a consumer handles in a channel never has a gap, whatever its sequence number.
    """
    return sequence is not None and checkpoint > 0 and _lacks_predecessor(sequence, checkpoint, previous)


def next_checkpoint(checkpoint: int, sequence: int | None, *, previous: int | None = None, replayed: bool) -> int:
    """Return the channel's checkpoint after handling the event. The result is never below ``checkpoint``.

    A replayed event advances the checkpoint only if it is next in sequence. Otherwise the events in between, which may
    still be in flight, would be dropped as stale. For example, at checkpoint 4, replaying event 5 advances the
    checkpoint, but replaying event 7 doesn't.
    """
    if sequence is None or sequence <= checkpoint or (replayed and _lacks_predecessor(sequence, checkpoint, previous)):
        return checkpoint
    return sequence


def checkpoint_after_ignored(checkpoint: int, sequence: int, *, previous: int | None, gap_timed_out: bool) -> int:
    """Return the channel's checkpoint after ignoring an event because of its type.

    The checkpoint doesn't skip over missing events: they may matter to the handler, so the next event it receives must
    report the gap. For example, at checkpoint 4, ignoring event 5 advances the checkpoint, but ignoring event 7
    doesn't.

    The exception is a new channel, which may start at any sequence number once the gap wait has timed out. Otherwise
    each of its ignored events would wait for the same missing predecessors again.
    """
    is_next = sequence > checkpoint and not _lacks_predecessor(sequence, checkpoint, previous)
    begins_channel = gap_timed_out and not checkpoint
    return sequence if is_next or begins_channel else checkpoint


def _lacks_predecessor(sequence: int, checkpoint: int, previous: int | None) -> bool:
    """``previous`` is the sequence number of the event's predecessor. None means ``sequence - 1``."""
    return (sequence - 1 if previous is None else previous) > checkpoint
