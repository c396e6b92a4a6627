"""Plans what a consumer does with the next events of a lane, from the inbox state. No I/O.

The plan assumes that each handler succeeds. A transaction follows it until one fails, or until its time is over.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.data_loss.safeguards import ConsumerSafeguards
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.inbox import LaneProgress
from zzol_relay.consumers.transactions.sequence_check import (
    Decision,
    checkpoint_after_ignored,
    decide,
    has_gap,
    must_wait,
    next_checkpoint,
)

OUTCOMES = {Decision.APPLY: "applied", Decision.STALE: "stale", Decision.DECLINED: "declined"}
"""What the inbox records for these decisions. The others get no row."""


class Arrival(NamedTuple):
    """An entry and its event. ``has_waited``: it has waited long enough for earlier events."""

    received: Received
    event: InboundEvent
    has_waited: bool


class Step(NamedTuple):
    """The decision for one event. ``event`` is what the handler gets, and ``checkpoint`` the lane's afterwards."""

    received: Received
    event: InboundEvent
    decision: Decision
    checkpoint: int


def plan(
    consumer: Consumer, safeguards: ConsumerSafeguards, arrivals: Sequence[Arrival], progress: LaneProgress
) -> Iterator[Step]:
    """One step for each arrival. It does not change ``progress``."""
    if consumer.on_gap == "wait":
        arrivals = sorted(arrivals, key=lambda arrival: arrival.event.sequence or 0)
    checkpoint = progress.last
    # An event may come twice in one batch.
    planned: dict[uuid.UUID, str] = {}
    for arrival in arrivals:
        if consumer.knows(arrival.event):
            event_id = id_of(arrival.event)
            outcome = planned.get(event_id) or progress.outcomes.get(event_id)
            step = _step_of_known(consumer, safeguards, arrival, progress, checkpoint, outcome)
            if step.decision in OUTCOMES:
                planned[event_id] = OUTCOMES[step.decision]
        else:
            step = _step_of_ignored(consumer, arrival, progress, checkpoint)
        checkpoint = step.checkpoint
        yield step


def checkpoint_after_duplicate(consumer: Consumer, event: InboundEvent, checkpoint: int, outcome: str | None) -> int:
    """Later events need not wait for one that an operator has discarded."""
    if outcome == "discarded" and consumer.on_gap == "wait":
        return next_checkpoint(checkpoint, event.sequence, replayed=event.replayed)
    return checkpoint


def id_of(event: InboundEvent) -> uuid.UUID:
    if event.event_id is None:
        raise InvalidEventError("event_id", f"the upcast of {event.entry_id} dropped the event's id")
    return event.event_id


def _step_of_known(
    consumer: Consumer,
    safeguards: ConsumerSafeguards,
    arrival: Arrival,
    progress: LaneProgress,
    checkpoint: int,
    outcome: str | None,
) -> Step:
    received, sent, has_waited = arrival
    sequence = sent.sequence
    event, checkpoint = safeguards.correct(received, sent, outcome, checkpoint)
    decision = decide(
        sequence,
        checkpoint,
        outcome,
        consumer.on_gap,
        waited=has_waited,
        replayed=event.replayed,
        on_replay=consumer.on_replay,
    )
    if decision is Decision.DUPLICATE:
        checkpoint = checkpoint_after_duplicate(consumer, event, checkpoint, outcome)
    elif progress.blocks(sequence):
        decision = Decision.BLOCKED
    elif decision is Decision.APPLY:
        if has_gap(sequence, checkpoint):
            event = dataclasses.replace(event, gap=True)
        checkpoint = next_checkpoint(checkpoint, sequence, replayed=event.replayed)
    return Step(received, event, decision, checkpoint)


def _step_of_ignored(consumer: Consumer, arrival: Arrival, progress: LaneProgress, checkpoint: int) -> Step:
    """An ignored event needs no row in the inbox. But it keeps its position, or the next event would see a gap."""
    received, event, has_waited = arrival
    assert event.sequence is not None
    if progress.blocks(event.sequence):
        return Step(received, event, Decision.BLOCKED, checkpoint)
    if must_wait(event.sequence, checkpoint, consumer.on_gap, waited=has_waited):
        return Step(received, event, Decision.WAIT, checkpoint)
    checkpoint = checkpoint_after_ignored(checkpoint, event.sequence, waited=has_waited)
    return Step(received, event, Decision.IGNORED, checkpoint)
