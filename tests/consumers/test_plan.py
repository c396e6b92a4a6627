"""The order and the decisions that a consumer plans for a channel's events. These tests need no server."""

import dataclasses
import uuid
from datetime import datetime
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.consumers import KEY, ORDERS, write
from zzol_relay.base.events.inbound_event import decode_event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.inbox import LaneProgress
from zzol_relay.consumers.targets import Handler
from zzol_relay.consumers.transactions.plan import Arrival, Step, plan

NOTHING_LOST: Any = SimpleNamespace(adjust_for_data_loss=lambda received, event, outcome, last: (event, last))


def arrival(**changes: Any) -> Arrival:
    fields = {
        "specversion": "1.0",
        "id": uuid.uuid4(),
        "type": "paid",
        "source": "test",
        "subject": "orders:A",
        "time": "2026-01-01T00:00:00+00:00",
        "data": "null",
    }
    entry = Entry("1-0", [str(part).encode() for pair in (fields | changes).items() for part in pair])
    event = decode_event("orders", entry.id, entry.fields, 1)
    return Arrival(Received(KEY, entry.id, entry, 1), event, gap_timed_out=False)


def steps(*arrivals: Arrival, checkpoint: int = 0, outcomes: Any = None, **options: Any) -> list[Step]:
    consumer = Consumer(name="billing", stream=ORDERS, target=Handler(write), **options)
    progress = LaneProgress(checkpoint, outcomes or {}, None, "orders:A", datetime.min)
    return list(plan(consumer, NOTHING_LOST, arrivals, progress))


def test_sorting_leaves_unnumbered_events_in_place():
    arrivals = [arrival(sequence=1), arrival(type="tap"), arrival(sequence=3), arrival(type="bid"), arrival(sequence=2)]
    planned = steps(*arrivals, on_gap="wait")
    assert [step.event.sequence or step.event.type for step in planned] == [1, "tap", 2, "bid", 3]


@pytest.mark.parametrize("middle", [{}, {"type": "ignored"}, {"replay": 1}], ids=["live", "ignored", "replayed"])
def test_numbers_that_the_application_skipped_are_no_gap(middle):
    planned = steps(
        arrival(sequence=10, prevsequence=0),
        arrival(sequence=20, prevsequence=10, **middle),
        arrival(sequence=30, prevsequence=20),
        types=frozenset({"paid"}),
    )
    assert [(step.checkpoint, step.event.gap) for step in planned] == [(10, False), (20, False), (30, False)]


def test_a_discarded_replay_after_skipped_numbers_advances_the_checkpoint():
    replay = arrival(sequence=20, prevsequence=10, replay=1)
    (step,) = steps(replay, checkpoint=10, outcomes={replay.event.event_id: "discarded"}, on_gap="wait")
    assert step.checkpoint == 20


@pytest.mark.parametrize("fields", [{"prevsequence": 20}, {}, {"prevsequence": "x"}, {"prevsequence": -1}])
def test_a_predecessor_above_the_checkpoint_is_missing(fields):
    early = arrival(sequence=30, **fields)
    assert steps(early, checkpoint=10)[0].event.gap
    assert steps(early, checkpoint=10, on_gap="wait")[0].decision == "wait"
    assert steps(early, checkpoint=10, types=frozenset({"other"}))[0].checkpoint == 10
    assert not steps(early)[0].event.gap, "a first event has no gap"


def test_prevsequence_does_not_apply_to_an_event_that_an_upcast_renumbered():
    sent = arrival(sequence=3, prevsequence=2)
    renumbered = sent._replace(event=dataclasses.replace(sent.event, sequence=103))
    assert steps(renumbered, checkpoint=101)[0].event.gap


@pytest.mark.parametrize("previous", [0, 1])
def test_prevsequence_does_not_apply_after_an_event_that_bypassed_the_outbox(previous):
    # Events 2 and 3 are direct, and 3 is late.
    recorded = arrival(sequence=4, prevsequence=previous)
    assert steps(recorded, checkpoint=2, on_gap="wait")[0].decision == "wait"
    assert steps(recorded, checkpoint=2)[0].event.gap
    assert steps(recorded, checkpoint=2, types=frozenset({"other"}))[0].checkpoint == 2


@pytest.mark.parametrize("types", [None, frozenset({"other"})])
def test_a_skipped_number_is_awaited_because_a_direct_event_may_have_it(types):
    recorded = arrival(sequence=3, prevsequence=1)
    assert steps(recorded, checkpoint=1, on_gap="wait", types=types)[0].decision == "wait"

    (step,) = steps(recorded._replace(gap_timed_out=True), checkpoint=1, on_gap="wait", types=types)
    assert (step.checkpoint, step.event.gap) == (3, False)
