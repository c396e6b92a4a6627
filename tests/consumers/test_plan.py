"""The order and the decisions that a consumer plans for a channel's events. These tests need no server."""

import uuid
from datetime import datetime
from types import SimpleNamespace
from typing import Any

from tests.support.consumers import KEY, ORDERS, write
from zzol_relay.base.events.inbound_event import decode_event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.inbox import LaneProgress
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
    consumer = Consumer(name="billing", stream=ORDERS, handler=write, **options)
    progress = LaneProgress(checkpoint, outcomes or {}, None, "orders:A", datetime.min)
    return list(plan(consumer, NOTHING_LOST, arrivals, progress))


def test_sorting_leaves_unnumbered_events_in_place():
    arrivals = [arrival(sequence=1), arrival(type="tap"), arrival(sequence=3), arrival(type="bid"), arrival(sequence=2)]
    planned = steps(*arrivals, on_gap="wait")
    assert [step.event.sequence or step.event.type for step in planned] == [1, "tap", 2, "bid", 3]
