"""The rules by which a database decides that it has lost commits, and that it may take over."""

import dataclasses
import uuid
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from zzol_relay import InboundEvent, Status
from zzol_relay.recovery.failover.timeline import (
    ABSENCE_MS,
    Identity,
    OriginCounter,
    Step,
    Timeline,
    classify_databases,
    next_step,
)
from zzol_relay.recovery.failover.undone import (
    BrokenChannels,
    ChannelFacts,
    RecordedRow,
    SentEntry,
    Verdict,
    is_lost,
    verdict_of,
)

pytestmark = pytest.mark.quick

OLD = Identity(deployment="d", server="a:3306", started=1, server_id="1", tables="app.zzol_", address="db")
REPLICA = replace(OLD, server="b:3306", server_id="2")
ELSEWHERE = replace(REPLICA, address="other")
TIMELINE = Timeline(origin=OLD.origin, count=5, checked_to=0)
COUNTER = OriginCounter(identity=OLD, count=9, process="them", shards={"room": 1}, at=1000)


def relation(own, **signs):
    known = classify_databases(own, TIMELINE, [COUNTER], **signs)
    found = {
        "replaced": known.own_and_replaced,
        "original": known.original,
        "dropped": known.dropped,
        "unrelated": known.unrelated,
    }
    (name,) = (name for name, counters in found.items() if counters)
    return name


@pytest.mark.parametrize(
    ("own", "signs", "expected"),
    [
        (OLD, {}, "replaced"),
        (replace(OLD, started=2, address="other"), {}, "replaced"),
        (REPLICA, {}, "replaced"),
        (ELSEWHERE, {}, "original"),
        (ELSEWHERE, {"used": [OLD]}, "replaced"),
        (ELSEWHERE, {"replicated": ["1"]}, "replaced"),
        (ELSEWHERE, {"was_restored": True}, "replaced"),
        (replace(OLD, tables="staging.zzol_"), {"replicated": ["1"]}, "original"),
        (replace(OLD, deployment="new"), {}, "dropped"),
        (replace(REPLICA, deployment="new"), {}, "dropped"),
        (replace(OLD, deployment="other", tables="billing.zzol_"), {}, "unrelated"),
        (replace(ELSEWHERE, deployment="other"), {"was_restored": True}, "unrelated"),
    ],
)
def test_whose_counter_it_is(own, signs, expected):
    assert relation(own, **signs) == expected


def test_an_original_lives_on_after_a_restart():
    earlier = replace(COUNTER, identity=replace(OLD, started=0), count=2, at=0)
    restarted = replace(COUNTER, identity=replace(OLD, started=2), count=20, at=9000)
    known = classify_databases(ELSEWHERE, TIMELINE, [earlier, COUNTER, restarted])
    assert (known.original, known.history) == (restarted, [COUNTER, restarted])


def test_production_does_not_count_the_counter_of_its_copy():
    copy = OriginCounter(identity=ELSEWHERE, count=99, process="them", shards={})
    assert classify_databases(OLD, TIMELINE, [COUNTER, copy]).highest_count == 9


@pytest.mark.parametrize(
    ("own", "process", "now", "waiting_since", "expected"),
    [
        (OLD, "us", 1001, 1001, Step.TAKE_OVER),
        (REPLICA, "us", 3999, 1001, Step.WAIT_FOR_REPLACED),
        (REPLICA, "us", 4000, 1001, Step.TAKE_OVER),
        (REPLICA, "them", 1001, 1001, Step.TAKE_OVER),
        (replace(REPLICA, deployment="new"), "us", 1001, 1001, Step.WAIT_FOR_REPLACED),
        (ELSEWHERE, "us", 999 + ABSENCE_MS, 1001, Step.WAIT_FOR_ORIGINAL),
        (ELSEWHERE, "us", 1000 * ABSENCE_MS, 1001, Step.WAIT_FOR_ORIGINAL),
        (ELSEWHERE, "us", 1001, 999, Step.SPLIT_OFF),
    ],
)
def test_a_database_takes_over_only_from_the_silent(own, process, now, waiting_since, expected):
    known = classify_databases(own, TIMELINE, [COUNTER])
    assert next_step(own, known, process=process, now=now, lease_ms=3000, waiting_since=waiting_since) is expected


@pytest.mark.parametrize(
    ("sequence", "last", "next_prev_sequence", "may_be_cleaned_up", "expected"),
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
def test_a_deleted_row_is_no_lost_commit(sequence, last, next_prev_sequence, may_be_cleaned_up, expected):
    assert is_lost(sequence, ChannelFacts(last, next_prev_sequence), may_be_cleaned_up=may_be_cleaned_up) is expected


AT = datetime(2026, 1, 1)
EVENT = InboundEvent(
    "room:A", "t", sequence=5, event_id=uuid.uuid4(), occurred_at=AT.replace(tzinfo=UTC), entry_id="1-0"
)
ROW = RecordedRow(id=1, channel="room:A", sequence=5, occurred_at=AT, status=Status.PUBLISHED, created_at=AT)


@pytest.mark.parametrize(
    ("row", "was_lost", "follows_undone", "is_ordered", "expected"),
    [
        (ROW, False, False, True, Verdict.SURVIVED),
        (ROW._replace(status=Status.PENDING), False, False, True, Verdict.UNMARKED),
        (ROW._replace(sequence=6), False, False, True, Verdict.UNDONE),
        (ROW, False, True, True, Verdict.REPLACED),
        (ROW, False, True, False, Verdict.SURVIVED),
        (None, True, False, True, Verdict.UNDONE),
        (None, False, True, True, Verdict.UNDONE),
        (None, False, False, True, Verdict.SURVIVED),
    ],
)
def test_the_fate_of_an_entry(row, was_lost, follows_undone, is_ordered, expected):
    entry = SentEntry(EVENT, is_ordered)
    assert verdict_of(entry, row, was_lost=was_lost, follows_undone=follows_undone) is expected


@pytest.mark.parametrize(
    ("stream", "replaced"),
    [
        ("4u 5u 6 7", [6, 7]),
        ("4u 5u 4r 5r 6", []),
        ("4ur 5r", [5]),
        ("4u 5u 4", [4]),
        ("4u 5 6 4r 5r 6r 20", [5, 6]),
        ("4u 5 6 4r 5r 20", [5, 6, 20]),
    ],
)
def test_which_entries_behind_undone_ones_are_replaced(stream, replaced):
    """Each word is a sequence. u: the entry is undone. r: it has the field reusedsequence."""
    broken = BrokenChannels()
    found = []
    for word in stream.split():
        sequence = int(word.rstrip("ur"))
        entry = SentEntry(dataclasses.replace(EVENT, sequence=sequence), is_ordered=True, is_reused="r" in word)
        verdict = Verdict.UNDONE if "u" in word else Verdict.SURVIVED
        if verdict is Verdict.SURVIVED and broken.follows_undone(entry):
            verdict = Verdict.REPLACED
            found.append(sequence)
        broken = broken.copy()
        broken.track(entry, verdict)
    assert found == replaced
