"""Which claimed events may be published now, so that each channel stays in order."""

import functools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zzol_relay.base.database.row_status import Status
from zzol_relay.base.events.event import Event
from zzol_relay.base.retry_policy import batch_limit
from zzol_relay.outbox.ordering import BatchPlan, Mode, OutgoingEvent, plan_batch, predecessor_done

pytestmark = pytest.mark.quick


def row(
    id_: int, sequence: int | None, channel: str = "room:A", *, prev: int | None = None, retry_count: int = 0,
    replays: int = 0, size: int = 10,
) -> OutgoingEvent:  # fmt: skip
    before = sequence - 1 if prev is None and sequence else prev
    event = Event(channel, "t", sequence=sequence)
    return OutgoingEvent(id_, event, b"1", "zzol:{room:0}", before, retry_count, replays, size, 0.0)


def plan_for(rows, predecessors, policy, *, max_bytes=1 << 30, batch_rows=500, in_flight=()) -> BatchPlan:
    limit = functools.partial(batch_limit, batch_rows=batch_rows, max_attempts=10)
    return plan_batch(rows, predecessors, policy, max_bytes=max_bytes, limit=limit, in_flight=in_flight)


def sent(plan: BatchPlan) -> list[tuple[int, str]]:
    return [(row.id, mode.value) for row, mode in plan.send]


def test_the_first_event_of_a_channel_is_the_head_and_the_others_follow_in_order():
    rows = [row(3, 3), row(1, 1), row(2, 2), row(9, 1, "room:B")]
    plan = plan_for(rows, {3: Status.PENDING, 2: Status.PENDING}, "skip")
    assert sent(plan) == [(1, "head"), (2, "next"), (3, "next"), (9, "head")]


def test_an_event_waits_if_the_one_before_it_is_unpublished_and_not_in_the_batch():
    rows = [row(3, 3), row(4, 4), row(9, 1, "room:B")]
    plan = plan_for(rows, {3: Status.IN_PROGRESS, 4: Status.PENDING}, "skip")
    assert sent(plan) == [(9, "head")]
    assert [r.id for r in plan.wait] == [3, 4]


def test_sequences_may_have_gaps_because_each_row_names_the_one_before_it():
    rows = [row(1, 10, prev=0), row(2, 25, prev=10)]
    assert sent(plan_for(rows, {2: Status.PENDING}, "skip")) == [(1, "head"), (2, "next")]


def test_an_event_may_go_if_the_one_before_it_is_settled_deleted_or_a_dead_letter_to_skip():
    for policy, skipped in (("block", ()), ("skip", (Status.DEAD_LETTER,))):
        for before in (None, *Status):
            done = before in (None, Status.PUBLISHED, Status.DISCARDED, *skipped)
            assert sent(plan_for([row(2, 2)], {2: before}, policy)) == ([(2, "head")] if done else [])


def test_events_that_have_failed_go_in_ever_smaller_batches():
    rows = [row(n, 1, f"room:{n:03}", retry_count=min(n // 100, 4)) for n in range(500)]
    sizes = []
    while rows:
        plan = plan_for(rows, {}, "skip")
        assert len({row.retry_count for row, _ in plan.send}) == 1
        sizes.append((plan.send[0][0].retry_count, len(plan.send)))
        rows = list(plan.leave)
    assert sizes[:5] == [(0, 100), (1, 62), (1, 38), (2, 7), (2, 7)]
    assert sizes[-200:] == [(3, 1)] * 100 + [(4, 1)] * 100


def test_an_event_behind_a_failed_one_is_left_for_the_next_batch():
    rows = [row(2, 1, "room:B"), row(1, 1, retry_count=1), row(3, 2)]
    plan = plan_for(rows, {3: Status.PENDING}, "skip")
    assert sent(plan) == [(2, "head")]
    assert {r.id for r in plan.leave} == {1, 3}


def test_a_replay_need_not_be_in_order_but_the_next_event_waits_for_it():
    rows = [row(5, 5, replays=1), row(6, 6)]
    plan = plan_for(rows, {5: Status.DEAD_LETTER, 6: Status.PENDING}, "skip")
    assert sent(plan) == [(5, "replay")]
    assert [r.id for r in plan.leave] == [6]


def test_a_replay_waits_for_its_predecessor_unless_they_share_a_batch():
    rows = [row(5, 5, replays=1), row(6, 6, replays=1)]
    assert sent(plan_for(rows, {6: Status.PENDING}, "skip")) == [(5, "replay"), (6, "replay")]
    assert sent(plan_for(rows, {5: Status.IN_PROGRESS, 6: Status.PENDING}, "skip")) == []


def test_a_replay_stays_in_order_if_dead_letters_block_their_channel():
    assert sent(plan_for([row(5, 5, replays=1)], {5: Status.PUBLISHED}, "block")) == [(5, "head")]


def test_events_of_a_channel_without_a_key_are_unordered_and_never_wait():
    rows = [row(1, None, "room"), row(2, None, "room")]
    assert sent(plan_for(rows, {}, "block")) == [(1, "unordered"), (2, "unordered")]


def test_an_event_behind_one_in_delivery_may_go_next():
    rows = [row(2, 2), row(3, 3), row(9, 2, "room:B")]
    predecessors = {3: Status.PENDING, 9: Status.IN_PROGRESS}
    plan = plan_for(rows, predecessors, "skip", in_flight=[("room:A", 1)])
    assert sent(plan) == [(2, "next"), (3, "next")]
    assert [r.id for r in plan.wait] == [9]


def test_an_event_that_has_failed_before_waits_until_nothing_else_is_in_delivery():
    """Either batch may crash the process, and would then cost the other an attempt, perhaps its last."""
    rows = [row(1, 1, retry_count=1), row(2, 1, "room:B")]
    plan = plan_for(rows, {}, "skip", in_flight=[("room:C", 1)])
    assert (sent(plan), [r.id for r in plan.leave]) == ([], [1, 2])
    assert sent(plan_for(rows, {}, "skip")) == [(1, "head")]


def test_a_batch_ends_at_max_bytes_but_a_single_larger_event_still_goes():
    rows = [row(1, 1, size=900), row(2, 1, "room:B", size=900), row(3, 2, "room:B", size=1)]
    plan = plan_for(rows, {3: Status.PENDING}, "skip", max_bytes=1000)
    assert sent(plan) == [(1, "head")]
    assert {r.id for r in plan.leave} == {2, 3}
    assert sent(plan_for([row(1, 1, size=5000)], {}, "skip", max_bytes=1000)) == [(1, "head")]


@st.composite
def batches(draw: st.DrawFn) -> tuple[list[OutgoingEvent], dict[int, Status]]:
    rows: list[OutgoingEvent] = []
    statuses: dict[int, Status] = {}
    next_id = 1
    seldom = st.sampled_from([0, 0, 0, 1])
    for channel in draw(st.lists(st.sampled_from(["room:A", "room:B", "room:C"]), unique=True, min_size=1)):
        sequence = 0
        present_before = None
        for _ in range(draw(st.integers(1, 5))):
            prev, sequence = sequence, sequence + draw(st.integers(1, 3))
            if draw(st.booleans()):
                failed, replays, size = draw(seldom), draw(seldom), draw(st.integers(1, 60))
                rows.append(row(next_id, sequence, channel, prev=prev, retry_count=failed, replays=replays, size=size))
                if prev:
                    if present_before == prev:
                        statuses[next_id] = Status.PENDING
                    elif draw(st.booleans()):
                        statuses[next_id] = draw(st.sampled_from(list(Status)))
                present_before = sequence
                next_id += 1
    return draw(st.permutations(rows)), statuses


@pytest.mark.extended
@given(batches(), st.sampled_from(["skip", "block"]), st.sampled_from([3, 500]))
def test_every_plan_keeps_the_order_and_loses_no_row(batch, policy, batch_rows):
    rows, statuses = batch
    plan = plan_for(rows, statuses, policy, max_bytes=100, batch_rows=batch_rows)
    parts = [r.id for r, _ in plan.send] + [r.id for r in plan.wait] + [r.id for r in plan.leave]
    assert sorted(parts) == sorted(r.id for r in rows)
    last: dict[object, int] = {}
    for current, mode in plan.send:
        channel, sequence = current.event.channel, current.event.sequence or 0
        if mode is Mode.NEXT:
            # Directly behind the event before it, in the same batch.
            assert last[channel] == current.prev_sequence
        if mode is Mode.HEAD:
            assert predecessor_done(statuses.get(current.id), policy)
        if mode is not Mode.REPLAY:
            assert sequence > last.get(channel, 0)
            last[channel] = sequence
    assert len({row.retry_count for row, _ in plan.send}) <= 1
    if rows and not plan.send:
        assert not plan.leave
