"""Whatever the readers, the workers and Redis do, lanes keep their order, bound their memory and never get stuck."""

import itertools
import random
from types import SimpleNamespace

from hypothesis import seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.scheduling.lane_batches import FailureKind, LaneResult
from zzol_relay.consumers.scheduling.lanes import Lanes

SHARDS = "xyz"
NAMES = "abcde"
OUTCOMES = ("all", "first", "gap", "failure")
WORKERS = 3
PAGE = 4
WAIT_SECONDS = 10

shards = st.sampled_from(SHARDS)


class LanesMachine(RuleBasedStateMachine):
    """Plays a consumer's runner. Every lane gets entries from every shard, as the lanes of keyless events do."""

    def __init__(self, clock):
        super().__init__()
        self.clock = clock
        self.numbers = itertools.count(1)
        self.pending = {}
        self.lane_of = {}
        self.ignored = set()
        self.waited = set()
        self.running = []
        self.replies = {}
        self.suspended = set()
        self.most_taken = 0

    @initialize(capacity=st.integers(1, 8), depth=st.integers(1, 4), batch=st.integers(1, 3))
    def create(self, capacity, depth, batch):
        self.capacity = capacity
        self.depth = min(depth, capacity)
        self.lanes = Lanes(
            capacity=capacity,
            depth=self.depth,
            batch=batch,
            gap_timeout=WAIT_SECONDS,
            workers=WORKERS,
            ignores=lambda entry: entry.id in self.ignored,
        )

    @rule(entries=st.lists(st.tuples(shards, st.sampled_from(NAMES), st.booleans()), min_size=6, max_size=24))
    def read(self, entries):
        """The shards are read concurrently, so each reader sees the same free capacity."""
        free = dict.fromkeys(SHARDS, self.lanes.buffer.free)
        for shard, lane, is_ignored in entries:
            if free[shard]:
                free[shard] -= 1
                id_ = f"{next(self.numbers)}-0"
                self.pending[id_] = Received(shard, id_, Entry(id_, ()))
                self.lane_of[id_] = lane
                if is_ignored:
                    self.ignored.add(id_)
                self.lanes.add(lane, self.pending[id_])

    @rule(shard=shards)
    def refill(self, shard):
        """Advance the shard's refill to its next Redis request, so that other steps happen before the reply."""
        next(self.replies.setdefault(shard, self.keep_refilling(shard)))

    def keep_refilling(self, shard):
        buffer = self.lanes.buffer
        while True:
            if wanted := buffer.to_load(shard):
                fetched = [self.pending[id_] for ids in wanted.values() for id_ in ids]
                yield
                buffer.load(shard, wanted, fetched)
            if span := buffer.to_find(shard):
                low, high = map(entry_order, span)
                page = [one for one in self.pending_in(shard) if low <= entry_order(one.id) <= high][:PAGE]
                last = page[-1].id if len(page) == PAGE else span[1]
                yield
                buffer.found(shard, span[0], last, [(self.lane_of[one.id], one) for one in page])
            yield

    def pending_in(self, shard):
        return [one for one in self.pending.values() if one.key == shard]

    @rule(size=st.integers(1, 3), joining=st.booleans())
    def take(self, size, joining):
        """Start a transaction, or add a lane to a running request as a webhook does."""
        busy = self.busy_lanes()
        batches = []
        if joining and self.running:
            if batch := self.lanes.take(joining=True):
                batches = [batch]
                self.running[-1].append(batch)
        elif len(self.running) < WORKERS and (batches := self.lanes.take_batch(size, max_entries=3)):
            self.running.append(batches)
        for batch in batches:
            assert batch.lane not in busy
            assert all(one.id in self.pending and one.entry is not None for one in batch.entries)
            for shard in SHARDS:
                # Only an entry that has waited for a gap may be overtaken.
                taken = [one.id for one in batch.entries if one.key == shard and one.id not in self.waited]
                in_lane = [one.id for one in self.pending_in(shard) if self.lane_of[one.id] == batch.lane]
                assert taken == [id_ for id_ in in_lane if id_ not in self.waited][: len(taken)]
        self.most_taken = max(self.most_taken, sum(len(batch.entries) for batch in itertools.chain(*self.running)))

    def busy_lanes(self):
        return {batch.lane for batch in itertools.chain(*self.running)}

    @rule(worker=st.integers(0, WORKERS - 1), outcome=st.sampled_from(OUTCOMES))
    def finish(self, worker, outcome):
        if not self.running:
            return
        batch, *unstarted = self.running.pop(worker % len(self.running))
        result = LaneResult(batch)
        if outcome == "failure":
            result = LaneResult(batch, FailureKind.FAILED, retry_in=WAIT_SECONDS, alone=True)
        elif outcome == "gap":
            result.waiting = list(batch.entries)
            self.waited.update(one.id for one in batch.entries)
        else:
            entries = batch.entries if outcome == "all" else batch.entries[:1]
            result.handled = [self.pending.pop(one.id, one) for one in entries]
        self.lanes.put_back(unstarted)
        self.lanes.release_batch(result)

    @rule()
    def pass_time(self):
        self.clock.now += WAIT_SECONDS
        self.lanes.expire_gap_waits()
        self.lanes.flush_deferred()

    @rule(names=st.sets(st.sampled_from("ab")))
    def suspend(self, names):
        self.suspended = names
        for shard in SHARDS:
            self.lanes.suspend(shard, names.__contains__)

    @rule(shard=shards)
    def hand_over(self, shard):
        self.lanes.drop_shard(shard)
        for one in self.pending_in(shard):
            del self.pending[one.id]

    @rule(number=st.integers(0, 1000))
    def work_on_a_backlog(self, number):
        """Keep the buffer full for many steps, which single rules rarely achieve."""
        chance = random.Random(number)
        for _ in range(15):
            self.read([(chance.choice(SHARDS), chance.choice(NAMES), False) for _ in range(12)])
            self.finish(chance.randrange(WORKERS), chance.choice(OUTCOMES))
            for shard in chance.choices(SHARDS, k=3):
                self.refill(shard)
            self.memory_is_bounded()
            if chance.random() < 0.3:
                self.pass_time()
            self.take(chance.randint(1, 3), joining=False)
            if chance.random() < 0.2:
                self.drain_while_a_handler_hangs()

    @rule()
    def drain_while_a_handler_hangs(self):
        while len(self.running) > 1:
            self.finish(1, "all")
        if self.lanes._retry_slots._taken:
            # Retries may have to wait for a slot that a hanging or suspended lane holds.
            return
        self.drain()

    def drain(self):
        """Check that one worker can empty every lane that is neither running nor suspended."""
        blocked = self.busy_lanes() | self.suspended
        hanging = len(self.running)
        idle_rounds = 0
        while any(self.lane_of[id_] not in blocked for id_ in self.pending):
            idle_rounds += 1
            assert idle_rounds < 50, "a lane that could run is stuck"
            self.pass_time()
            for shard in SHARDS:
                self.refill(shard)
            self.memory_is_bounded()
            self.take(1, joining=False)
            if len(self.running) > hanging:
                self.finish(hanging, "all")
                idle_rounds = 0

    @invariant()
    def memory_is_bounded(self):
        lanes = self.lanes._lanes.values()
        items = [item for lane in lanes for item in (*lane.items, *lane.waiting)]
        loaded = sum(item.received.entry is not None for item in items)
        assert loaded <= max(2 * self.capacity, self.most_taken + self.depth)
        assert len(items) <= (20 + len(SHARDS)) * self.capacity + len(NAMES) * self.depth
        assert self.lanes.buffer.free == max(0, min(self.capacity - loaded, 20 * self.capacity - len(items)))

    def teardown(self):
        if self.pending:
            self.suspend(set())
            while self.running:
                self.finish(0, "all")
            self.drain()


def test_every_entry_is_handed_out_in_order_with_bounded_memory(monkeypatch):
    clock = SimpleNamespace(now=1.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lanes.time", clock)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.lane_state.time", clock)
    run_state_machine_as_test(seed(1)(lambda: LanesMachine(clock)), settings=settings(max_examples=25))
