"""Lanes hand out each entry once and in order, within their limits, whatever fails."""

import random
from types import SimpleNamespace

import pytest

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneResult
from zzol_relay.consumers.scheduling.lane_state import Lane, ResumedRetry
from zzol_relay.consumers.scheduling.lanes import Lanes

pytestmark = pytest.mark.quick

PAGE = 20


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("ignored_share", [0, 0.8])
def test_in_any_order_of_steps(ignored_share, seed, monkeypatch):
    """The channel ``stuck`` never goes on. The answers of Redis arrive late."""
    chance = random.Random(seed)
    capacity = chance.choice([4, 10, 30])
    monkeypatch.setattr("zzol_relay.consumers.scheduling.deferred_lanes.DEFER_SECONDS", 600)
    lanes = Lanes(
        capacity=capacity, depth=max(1, capacity // 3), batch=3, workers=2, ignores=lambda entry: entry.id in ignored
    )
    names = ["stuck"] * 6 + ["busy"] * 3 + list("abcde")
    stream = {f"{number // 3 + 1}-{number % 3}": chance.choice(names) for number in range(900)}
    ignored = {id_ for id_ in stream if chance.random() < ignored_share}
    unread, pending, handled, running, answers = list(stream)[::-1], {}, [], [], []

    def read():
        for _ in range(min(lanes.buffer.free, len(unread), 7)):
            id_ = unread.pop()
            pending[id_] = Received("k", id_, Entry(id_, ()))
            lanes.add(stream[id_], pending[id_])

    def take():
        if len(running) < 2 and (batch := lanes.take(joining=chance.random() < 0.2)):
            assert all(one.entry is not None for one in batch.entries)
            running.append(batch)

    def take_batch():
        if chance.random() < 0.2:
            lanes.flush_deferred()
        if len(running) < 2:
            batches = lanes.take_batch(1, max_entries=1)
            assert len(batches) < 2 or all(one.id in ignored for batch in batches for one in batch.entries)
            running.extend(batches[:2])
            lanes.put_back(batches[2:])

    def finish():
        if running:
            batch = running.pop(chance.randrange(len(running)))
            done = [] if batch.lane == "stuck" else list(batch.entries[: chance.randint(0, 3)])
            for one in done:
                handled.append(pending.pop(one.id).id)
            limit = chance.choice([None, None, 1, 2])
            lanes.release_batch(LaneResult(batch, handled=done, retry_in=0 if done else 600, limit=limit))

    def refill():
        if answers:
            answers.pop()()
        elif chance.random() < 0.5:
            if wanted := lanes.buffer.to_load("k"):
                fetched = [pending[id_] for ids in wanted.values() for id_ in ids]
                answers.append(lambda: lanes.buffer.load("k", wanted, fetched))
        elif span := lanes.buffer.to_find("k"):
            low, high = map(entry_order, span)
            page = [one for one in pending.values() if low <= entry_order(one.id) <= high][:PAGE]
            last = page[-1].id if len(page) == PAGE else span[1]
            answers.append(lambda: lanes.buffer.found("k", span[0], last, [(stream[one.id], one) for one in page]))

    def retry():
        lanes.retry_now({chance.choice(names)})

    expected = [id_ for id_, name in stream.items() if name != "stuck"]
    for _ in range(100_000):
        chance.choice([read, take, take_batch, finish, refill, retry])()
        assert lanes.buffer._loaded <= 2 * capacity
        assert len(lanes.buffer._held) <= 21 * capacity
        if len(handled) == len(expected):
            break
    assert sorted(handled, key=stream.get) == sorted(expected, key=stream.get)


def failing_lanes(names, monkeypatch, *, slow):
    """Lanes of four workers, in which each of these lanes has failed once."""
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lane_state._SLOW_FAILURE_SECONDS", 0 if slow else 600)
    lanes = Lanes(capacity=100, depth=10, batch=10, workers=4)
    for number, name in enumerate(names):
        lanes.add(name, Received("k", f"1-{number}", Entry(f"1-{number}", ())))
    for batch in [lanes.take() for _ in names]:
        lanes.release_batch(LaneResult(batch, FailureKind.FAILED, alone=True))
    return lanes


@pytest.mark.parametrize(("slow", "slots"), [(False, 3), (True, 2)])
def test_retries_take_turns_in_their_slots(slow, slots, monkeypatch):
    lanes = failing_lanes("abcde", monkeypatch, slow=slow)
    running = list(iter(lanes.take, None))
    assert (len(running), lanes.next_in()) == (slots, None)
    lanes.add("new", Received("k", "2-0", Entry("2-0", ())))
    assert lanes.take().lane == "new"
    turns = [batch.lane for batch in running]
    while len(turns) < 10:
        lanes.release_batch(LaneResult(running.pop(0), FailureKind.FAILED, alone=True))
        (batch,) = iter(lanes.take, None)
        running.append(batch)
        turns.append(batch.lane)
    assert "".join(turns) == "abcdeabcde"


def test_a_dropped_shard_frees_the_slots_of_its_retries(monkeypatch):
    lanes = failing_lanes("abcde", monkeypatch, slow=True)
    running = list(iter(lanes.take, None))
    lanes.drop_shard("k")
    for batch in running:
        lanes.release_batch(LaneResult(batch, FailureKind.FAILED, alone=True))
    for number, name in enumerate("cx"):
        lanes.add(name, Received("k", f"2-{number}", Entry(f"2-{number}", ()), 3))
    assert [batch.lane for batch in iter(lanes.take, None)] == ["c", "x"]


def test_a_worker_does_not_sleep_while_a_parked_lane_can_have_a_slot(monkeypatch):
    lanes = failing_lanes("abc", monkeypatch, slow=True)
    first, _ = iter(lanes.take, None)
    lanes.ready.clear()
    lanes.release_batch(LaneResult(first, handled=list(first.entries)))
    assert (lanes.ready.is_set(), lanes.next_in()) == (True, 0.0)


def add_entries(lanes, names, shards=None):
    for number, name in enumerate(names):
        lanes.add(name, Received(shards[number] if shards else "k", f"1-{number}", Entry(f"1-{number}", ())))


def load(lanes, shard, wanted):
    lanes.buffer.load(shard, wanted, [Received(shard, id_, Entry(id_, ())) for ids in wanted.values() for id_ in ids])


@pytest.mark.parametrize("batch", [1, 2])
def test_a_lane_runs_while_a_hanging_transaction_fills_the_buffer(batch):
    lanes = Lanes(capacity=4, depth=2, batch=batch)
    add_entries(lanes, "aabbc")
    assert len(lanes.take_batch(2, max_entries=2)) == 2
    load(lanes, "k", lanes.buffer.to_load("k"))
    assert lanes.take().lane == "c"


def test_a_lane_runs_while_suspended_lanes_fill_the_buffer():
    lanes = Lanes(capacity=4, depth=2, batch=2)
    add_entries(lanes, "aabbc")
    lanes.suspend("k", lambda lane: lane != "c")
    assert lanes.take() is None
    load(lanes, "k", lanes.buffer.to_load("k"))
    assert (lanes.take().lane, lanes.buffer.free) == ("c", 3)


def test_entries_behind_an_evicted_gap_wait_use_no_capacity():
    lanes = Lanes(capacity=4, depth=4, batch=1, gap_timeout=0)
    add_entries(lanes, "aaaa")
    batch = lanes.take()
    lanes.release_batch(LaneResult(batch, waiting=list(batch.entries)))
    lanes.expire_gap_waits()
    assert lanes.buffer.free == 4


def test_a_lane_loads_nothing_behind_an_entry_of_another_shard():
    lanes = Lanes(capacity=3, depth=3, batch=3)
    add_entries(lanes, "aaabbb", shards="xxxxyx")
    batch = lanes.take()
    lanes.release_batch(LaneResult(batch, handled=list(batch.entries)))
    assert lanes.buffer.to_load("x") == {"b": ["1-3"]}


def test_concurrent_refills_load_at_most_twice_the_capacity():
    lanes = Lanes(capacity=1, depth=1, batch=1)
    add_entries(lanes, "abcd", shards="xxyz")
    batch = lanes.take()
    lanes.release_batch(LaneResult(batch, handled=list(batch.entries)))
    requests = {shard: lanes.buffer.to_load(shard) for shard in "xyz"}
    for shard, wanted in requests.items():
        load(lanes, shard, wanted)
    assert lanes.ready_count == 2


def test_an_entry_whose_gap_wait_has_ended_does_not_overtake_one_that_still_waits(monkeypatch):
    clock = SimpleNamespace(now=1.0)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lanes.time", SimpleNamespace(monotonic=lambda: clock.now))
    lanes = Lanes(capacity=9, depth=9, batch=1, gap_timeout=10)
    for id_ in ("1-0", "2-0", "3-0"):
        lanes.add("a", Received("k", id_, Entry(id_, ())))

    def wait():
        batch = lanes.take()
        lanes.release_batch(LaneResult(batch, waiting=list(batch.entries)))
        return batch

    wait()
    wait()
    # The third is a direct event, which doesn't wait. After it, the other two are tried again.
    direct = lanes.take()
    lanes.release_batch(LaneResult(direct, handled=list(direct.entries)))
    wait()
    clock.now += 10
    assert not wait().timed_out_ids

    lanes.expire_gap_waits()
    assert lanes.take().timed_out_ids == {"1-0"}


def test_one_pass_finds_the_unplanned_age_of_every_shard(monkeypatch):
    lanes = Lanes(capacity=100, depth=10, batch=1)
    lanes.add("in backoff", Received("waiting", "1000-0", Entry("1000-0", ())), ResumedRetry(3600))
    for shard in range(8):
        id_ = f"{1000 * shard}-0"
        lanes.add(f"lane {shard}", Received(f"shard {shard}", id_, Entry(id_, ())))
    visited = []
    unplanned_ages = Lane.unplanned_ages
    monkeypatch.setattr(Lane, "unplanned_ages", lambda lane, *now: visited.append(lane) or unplanned_ages(lane, *now))

    ages = [lanes.unplanned_age(f"shard {shard}", 100.0, reuse_for=600) for shard in range(8)]
    assert ages == [100.0 - shard for shard in range(8)]
    assert lanes.unplanned_age("waiting", 100.0, reuse_for=600) == 0
    assert len(visited) == 8
    assert lanes.unplanned_age("shard 0", 200.0, reuse_for=0) == 200
