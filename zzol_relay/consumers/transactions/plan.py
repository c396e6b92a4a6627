"""Plan what to do with a lane's next events, based on the inbox state. This module performs no I/O.

The plan assumes that every handler call succeeds. The transaction follows it until a call fails or time runs out.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.redis.entry import previous_sequence
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.inbox import LaneProgress
from zzol_relay.consumers.transactions.sequence_check import (
    Decision,
    checkpoint_after_ignored,
    decide,
    declines,
    has_gap,
    must_wait,
    next_checkpoint,
)

OUTCOMES = {Decision.APPLY: "applied", Decision.STALE: "stale"}
"""The outcome stored in the inbox for each decision. Other decisions don't create an inbox row."""


class Arrival(NamedTuple):
    """An entry and its decoded event. ``gap_timed_out`` is True if its wait for missing predecessors has timed out."""

    received: Received
    event: InboundEvent
    gap_timed_out: bool


class Step(NamedTuple):
    """The decision for one event.

    ``event`` is the object to pass to the handler. ``checkpoint`` and ``applied`` are the lane's after this step.
    """

    received: Received
    event: InboundEvent
    decision: Decision
    checkpoint: int
    applied: int


def plan(
    consumer: Consumer, safeguards: ConsumerSafeguards, arrivals: Sequence[Arrival], progress: LaneProgress
) -> Iterator[Step]:
    """Yield one step per arrival, without modifying ``progress``."""
    if consumer.on_gap == "wait" and len(arrivals) > 1:
        arrivals = _in_sequence(arrivals)
    checkpoint = progress.last
    applied = progress.applied
    # Track the planned outcomes, because the same event may appear twice in one batch.
    planned: dict[uuid.UUID, str] = {}
    for arrival in arrivals:
        if consumer.knows(arrival.event):
            event_id = id_of(arrival.event)
            outcome = planned.get(event_id) or progress.outcomes.get(event_id)
            step = _step_of_known(
                consumer, safeguards, arrival, progress, outcome, checkpoint=checkpoint, applied=applied
            )
            if step.decision in OUTCOMES:
                planned[event_id] = OUTCOMES[step.decision]
        else:
            step = _step_of_ignored(consumer, arrival, progress, checkpoint, applied)
        checkpoint = step.checkpoint
        applied = step.applied
        yield step


def checkpoint_after_handled(received: Received, event: InboundEvent, checkpoint: int) -> int:
    previous = _previous_of(received, event, checkpoint)
    return next_checkpoint(checkpoint, event.sequence, previous=previous, replayed=event.replayed)


def checkpoint_after_duplicate(
    consumer: Consumer, received: Received, event: InboundEvent, checkpoint: int, outcome: str | None
) -> int:
    """Return the checkpoint, advanced past an event that an operator discarded so later events don't wait for it."""
    if outcome == "discarded" and consumer.on_gap == "wait":
        return checkpoint_after_handled(received, event, checkpoint)
    return checkpoint


def id_of(event: InboundEvent) -> uuid.UUID:
    if event.event_id is None:
        raise InvalidEventError("event_id", f"the upcast of {event.entry_id} dropped the event's id")
    return event.event_id


def _in_sequence(arrivals: Sequence[Arrival]) -> list[Arrival]:
    """Sort the numbered events among their own positions. Events without a sequence number stay where they are."""
    numbered = [arrival for arrival in arrivals if arrival.event.sequence is not None]
    in_order = iter(sorted(numbered, key=attrgetter("event.sequence")))
    return [arrival if arrival.event.sequence is None else next(in_order) for arrival in arrivals]


def _previous_of(received: Received, event: InboundEvent, checkpoint: int) -> int | None:
    """Return the entry's ``prevsequence``, or None if it is unusable or the event skips no number anyway.

    An application that numbers its own events may skip numbers, as in 10, 20, 30.
    """
    if event.sequence is None or event.sequence <= checkpoint + 1:
        return None
    entry = received.entry
    assert entry is not None
    if entry.sequence != event.sequence:
        # An upcast has renumbered the event, so the field can't be compared with the checkpoint.
        return None
    previous = previous_sequence(entry)
    # A checkpoint above the predecessor comes from an event that the outbox doesn't know, and more of those may follow.
    return previous if previous is not None and previous >= checkpoint else None


def _step_of_known(
    consumer: Consumer,
    safeguards: ConsumerSafeguards,
    arrival: Arrival,
    progress: LaneProgress,
    outcome: str | None,
    *,
    checkpoint: int,
    applied: int,
) -> Step:
    received, sent, gap_timed_out = arrival
    sequence = sent.sequence
    event, adjusted = safeguards.adjust_for_data_loss(received, sent, outcome, checkpoint)
    if adjusted < checkpoint:
        # The events above the new checkpoint were undone, so they overtake nothing.
        applied = min(applied, adjusted)
    checkpoint = adjusted
    previous = _previous_of(received, event, checkpoint)
    decision = decide(
        sequence,
        checkpoint,
        outcome,
        consumer.on_gap,
        gap_timed_out=gap_timed_out,
        replayed=event.replayed,
        is_declined=declines(consumer.on_replay, sequence, applied),
    )
    if decision is Decision.DUPLICATE:
        checkpoint = checkpoint_after_duplicate(consumer, received, event, checkpoint, outcome)
    elif decision is not Decision.DECLINED and progress.blocks(sequence):
        decision = Decision.BLOCKED
    elif decision is Decision.APPLY:
        if has_gap(sequence, checkpoint, previous=previous):
            event = dataclasses.replace(event, gap=True)
        checkpoint = next_checkpoint(checkpoint, sequence, previous=previous, replayed=event.replayed)
        applied = max(applied, sequence or 0)
    return Step(received, event, decision, checkpoint, applied)


def _step_of_ignored(
    consumer: Consumer, arrival: Arrival, progress: LaneProgress, checkpoint: int, applied: int
) -> Step:
    """Plan an ignored event.

    It needs no inbox row, but still takes its place in the sequence. Otherwise the next event would see a gap.
    """
    received, event, gap_timed_out = arrival
    assert event.sequence is not None
    if progress.blocks(event.sequence):
        return Step(received, event, Decision.BLOCKED, checkpoint, applied)
    if must_wait(event.sequence, checkpoint, consumer.on_gap, gap_timed_out=gap_timed_out):
        return Step(received, event, Decision.WAIT, checkpoint, applied)
    previous = _previous_of(received, event, checkpoint)
    checkpoint = checkpoint_after_ignored(checkpoint, event.sequence, previous=previous, gap_timed_out=gap_timed_out)
    return Step(received, event, Decision.IGNORED, checkpoint, applied)
