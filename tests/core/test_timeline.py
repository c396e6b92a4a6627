"""The rules by which a database decides that it has gone back, and that it may take over."""

import uuid
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from zzol_relay import InboundEvent, Status
from zzol_relay.core.delivery.timeline import ABSENCE_MS, Identity, Mark, Step, Timeline, kin_of, next_step
from zzol_relay.core.delivery.undone import ChannelFacts, Fate, RecordedRow, SentEntry, fate_of, is_lost

OLD = Identity(deployment="d", server="a:3306", started=1, server_id="1", tables="app.zzol_", address="db")
REPLICA = replace(OLD, server="b:3306", server_id="2")
ELSEWHERE = replace(REPLICA, address="other")
TIMELINE = Timeline(origin=OLD.origin, count=5, checked_to=0)
MARK = Mark(identity=OLD, count=9, process="them", shards={"room": 1}, at=1000)


def relation(own, **proofs):
    kin = kin_of(own, TIMELINE, [MARK], **proofs)
    found = {
        "ancestor": kin.ancestors,
        "source": kin.source,
        "predecessor": kin.predecessors,
        "stranger": kin.strangers,
    }
    (name,) = (name for name, marks in found.items() if marks)
    return name


@pytest.mark.parametrize(
    ("own", "proofs", "expected"),
    [
        (OLD, {}, "ancestor"),
        (replace(OLD, started=2, address="other"), {}, "ancestor"),
        (REPLICA, {}, "ancestor"),
        (ELSEWHERE, {}, "source"),
        (ELSEWHERE, {"used": [OLD]}, "ancestor"),
        (ELSEWHERE, {"replicated": ["1"]}, "ancestor"),
        (ELSEWHERE, {"was_restored": True}, "ancestor"),
        (replace(OLD, tables="staging.zzol_"), {"replicated": ["1"]}, "source"),
        (replace(OLD, deployment="new"), {}, "predecessor"),
        (replace(REPLICA, deployment="new"), {}, "predecessor"),
        (replace(OLD, deployment="other", tables="billing.zzol_"), {}, "stranger"),
        (replace(ELSEWHERE, deployment="other"), {"was_restored": True}, "stranger"),
    ],
)
def test_whose_mark_it_is(own, proofs, expected):
    assert relation(own, **proofs) == expected


def test_a_source_lives_on_after_a_restart():
    earlier = replace(MARK, identity=replace(OLD, started=0), count=2, at=0)
    restarted = replace(MARK, identity=replace(OLD, started=2), count=20, at=9000)
    kin = kin_of(ELSEWHERE, TIMELINE, [earlier, MARK, restarted])
    assert (kin.source, kin.history) == (restarted, [MARK, restarted])


def test_production_does_not_count_the_mark_of_its_copy():
    copy = Mark(identity=ELSEWHERE, count=99, process="them", shards={})
    assert kin_of(OLD, TIMELINE, [MARK, copy]).highest_count == 9


@pytest.mark.parametrize(
    ("own", "process", "now", "waiting_since", "expected"),
    [
        (OLD, "us", 1001, 1001, Step.TAKE_OVER),
        (REPLICA, "us", 3999, 1001, Step.WAIT_FOR_ANCESTOR),
        (REPLICA, "us", 4000, 1001, Step.TAKE_OVER),
        (REPLICA, "them", 1001, 1001, Step.TAKE_OVER),
        (replace(REPLICA, deployment="new"), "us", 1001, 1001, Step.WAIT_FOR_ANCESTOR),
        (ELSEWHERE, "us", 999 + ABSENCE_MS, 1001, Step.WAIT_FOR_SOURCE),
        (ELSEWHERE, "us", 1000 + ABSENCE_MS, 1001, Step.TAKE_OVER),
        (ELSEWHERE, "us", 1001, 999, Step.SPLIT_OFF),
    ],
)
def test_a_database_takes_over_only_from_the_silent(own, process, now, waiting_since, expected):
    kin = kin_of(own, TIMELINE, [MARK])
    assert next_step(own, kin, process=process, now=now, lease_ms=3000, waiting_since=waiting_since) is expected


@pytest.mark.parametrize(
    ("sequence", "last", "next_follows", "may_be_cleaned_up", "expected"),
    [
        (5, 4, None, True, True),
        (5, 7, 4, True, True),
        (5, 7, 5, False, False),
        (5, 7, None, False, False),
        (5, None, None, False, True),
        (5, None, None, True, False),
        (None, None, None, False, True),
        (None, None, None, True, False),
    ],
)
def test_a_deleted_row_is_no_lost_commit(sequence, last, next_follows, may_be_cleaned_up, expected):
    assert is_lost(sequence, ChannelFacts(last, next_follows), may_be_cleaned_up=may_be_cleaned_up) is expected


AT = datetime(2026, 1, 1)
EVENT = InboundEvent(
    "room:A", "t", sequence=5, event_id=uuid.uuid4(), occurred_at=AT.replace(tzinfo=UTC), entry_id="1-0"
)
ROW = RecordedRow(id=1, channel="room:A", sequence=5, occurred_at=AT, status=Status.PUBLISHED)


@pytest.mark.parametrize(
    ("row", "was_lost", "follows_undone", "is_in_order", "expected"),
    [
        (ROW, False, False, True, Fate.SURVIVED),
        (ROW._replace(status=Status.PENDING), False, False, True, Fate.UNMARKED),
        (ROW._replace(sequence=6), False, False, True, Fate.UNDONE),
        (ROW, False, True, True, Fate.REPLACED),
        (ROW, False, True, False, Fate.SURVIVED),
        (None, True, False, True, Fate.UNDONE),
        (None, False, True, True, Fate.UNDONE),
        (None, False, False, True, Fate.SURVIVED),
    ],
)
def test_the_fate_of_an_entry(row, was_lost, follows_undone, is_in_order, expected):
    entry = SentEntry(EVENT, is_in_order)
    assert fate_of(entry, row, was_lost=was_lost, follows_undone=follows_undone) is expected
