"""When the wake query is sent. Time is made up, and so are the database and the poller."""

import copy
import itertools
import math
import pickle
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest

from zzol_relay import Settings
from zzol_relay.outbox import waker

POLL = 0.005
"""How long the poller needs."""


class World:
    """A waker, and all that is around it. ``asked`` and ``woken`` have the times of its queries and of its wake-ups."""

    def __init__(self, monkeypatch, settings):
        self.now = 0.0
        self.asked = []
        self.woken = []
        self.commits = []
        self.delays = []
        self.poller_works = True
        self.scheduled_is_due = False
        self.query_takes = 0.0
        self.poll_ends = math.inf
        self.lease = SimpleNamespace(held=True)
        self.holds = SimpleNamespace(shared=tuple, all_paused=False, may_have_shared=False, broken={})
        monkeypatch.setattr(waker, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(waker, "threading", SimpleNamespace(Event=lambda: Flag(self)))
        self.has_procedures = True
        self.looks = 0
        self.hints = SimpleNamespace(is_available=True, wait=self.wait_for_hint)
        self.sends_hints = True
        query = SimpleNamespace(due=self.due, is_quiet=self.is_quiet, close=lambda: None)
        monkeypatch.setattr(waker, "WakeQuery", lambda *_: query)
        monkeypatch.setattr(waker, "HintReader", lambda *_: self.hints)
        monkeypatch.setattr(waker, "BinlogReader", lambda _: SimpleNamespace(read=lambda: "no", close=lambda: None))
        self.waker = waker.Waker(
            database=mock.Mock(is_sqlite=False),
            holds=self.holds,
            settings=settings,
            observe=lambda fact: None,
            lease=self.lease,
            wake=self.wake,
            on_rows=lambda: None,
        )

    def due(self, holds):
        self.asked.append(self.now)
        self.now += self.query_takes
        return any(at <= self.now for at in self.commits), self.scheduled_is_due

    def is_quiet(self, holds):
        self.looks += 1
        return not self.has_procedures and all(at > self.now for at in self.commits)

    def wait_for_hint(self, seconds):
        self.now = min([self.now + seconds, *(self.commits if self.sends_hints else ())])

    def wake(self, job):
        self.woken.append(self.now)
        if job == "poller":
            self.delays += [self.now - at for at in self.commits if at <= self.now]
            self.poll_ends = min(self.poll_ends, self.now + POLL)

    def end_poll(self):
        self.now = max(self.now, self.poll_ends)
        published = [at for at in self.commits if at <= self.poll_ends - POLL and self.poller_works]
        self.commits = self.commits[len(published) :]
        self.poll_ends = math.inf
        self.waker.record_poll(len(published))

    def run(self, seconds, *, event_every=None):
        """Returns the number of queries."""
        end = self.now + seconds
        if event_every:
            self.commits += [self.now + number * event_every for number in range(round(seconds / event_every))]
        before = len(self.asked)
        while self.now < end - 1e-9:
            self.waker.loops["probe"]()
        return len(self.asked) - before


class Flag:
    """A ``threading.Event`` whose waits move the time."""

    def __init__(self, world):
        self.world = world
        self.is_set = False

    def set(self):
        self.is_set = True

    def clear(self):
        self.is_set = False

    def wait(self, seconds):
        end = self.world.now + max(0.0, seconds)
        if not self.is_set and self.world.poll_ends <= end:
            self.world.end_poll()
        if not self.is_set:
            self.world.now = end
        return self.is_set


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch, Settings())


@pytest.mark.parametrize(("sends_hints", "delay"), [(True, 0.0), (False, 0.4)])
def test_a_resting_waker_looks_twice_a_second_and_wakes_at_a_hint(world, sends_hints, delay):
    world.has_procedures = False
    world.sends_hints = sends_hints
    assert (world.run(10), world.looks, world.waker.is_resting()) == (0, 20, True)
    world.commits = [10.1]
    assert world.run(1) > 0
    assert (world.delays, world.waker.is_resting()) == ([pytest.approx(delay)], False)
    world.run(2)
    assert (world.run(10), world.waker.is_resting()) == (0, True)


@pytest.mark.parametrize("cause", ["no hints", "broken shard", "fixed interval", "binary log"])
def test_it_does_not_rest(monkeypatch, cause):
    settings = {"fixed interval": Settings(wake_interval=0.025), "binary log": Settings(wake="binlog")}
    world = World(monkeypatch, settings.get(cause, Settings()))
    world.has_procedures = False
    world.hints.is_available = cause != "no hints"
    world.holds.broken = {"key": "error"} if cause == "broken shard" else {}
    assert (world.run(10), world.waker.is_resting()) == (400, False)


def test_with_procedures_but_without_events_it_asks_forty_times_a_second(world):
    assert world.run(10) == 400


def test_while_events_flow_they_are_noticed_within_2_ms(world):
    world.run(2, event_every=0.0331)
    assert len(world.delays) == 60
    assert max(world.delays) <= 0.002


def test_after_the_last_event_it_slows_down_again(world):
    assert 150 < world.run(1.3, event_every=1.3) < 200
    assert world.run(10) == 400


def test_the_waker_sends_no_query_while_the_poller_is_busy(world):
    world.run(1, event_every=0.02)
    assert len(world.woken) == 50
    assert not [at for at in world.asked for woken in world.woken if woken < at < woken + POLL - 1e-9]


def test_a_row_that_the_poller_had_to_skip_is_tried_again_at_once(world):
    """A committed row can be seen a moment before its lock is released."""
    world.run(0.1, event_every=0.02)
    world.poller_works = False
    world.run(POLL, event_every=POLL)
    world.poller_works = True
    world.run(2 * POLL)
    assert world.woken[-1] - world.woken[-2] == pytest.approx(POLL)


@pytest.mark.parametrize("cause", ["broken shard", "paused", "locked channel"])
def test_work_that_stays_undone_does_not_make_it_hurry(world, cause):
    world.poller_works = cause != "broken shard"
    world.holds.all_paused = cause == "paused"
    world.scheduled_is_due = cause == "locked channel"
    assert world.run(1, event_every=None if world.scheduled_is_due else 0.02) == 40


def test_events_that_the_query_has_not_found_do_not_make_it_hurry(world):
    """Such as scheduled ones, or those of a repair."""
    world.waker.record_poll(1)
    assert world.run(1) == 40


def test_slow_queries_take_at_most_a_fifth_of_the_time(world):
    world.query_takes = 0.004
    world.run(1, event_every=0.05)
    world.asked.clear()
    world.run(1, event_every=0.05)
    assert min(after - before for before, after in itertools.pairwise(world.asked)) == pytest.approx(0.02)


def test_a_process_that_stands_by_does_not_ask(world):
    world.run(0.1, event_every=0.02)
    world.lease.held = False
    assert world.run(1, event_every=0.02) == 0


@pytest.mark.parametrize(
    ("settings", "queries"),
    [
        (Settings(wake_interval=0.1), 10),
        (Settings(wake_interval=0.025), 40),
        (Settings.load({"ZZOL_WAKE_INTERVAL": "25ms"}), 40),
        (msgspec.structs.replace(Settings(), wake_interval=0.025), 40),
        (pickle.loads(pickle.dumps(Settings(wake_interval=0.025))), 40),
    ],
)
def test_an_interval_that_is_set_holds(monkeypatch, settings, queries):
    assert World(monkeypatch, settings).run(1, event_every=0.02) == queries


@pytest.mark.parametrize(
    "duplicate",
    [copy.copy, copy.deepcopy, msgspec.structs.replace, lambda settings: pickle.loads(pickle.dumps(settings))],
)
def test_a_copy_of_the_settings_still_has_no_interval_set(monkeypatch, duplicate):
    settings = Settings.load({}, batch_rows=7)
    assert duplicate(settings) == settings
    assert World(monkeypatch, duplicate(settings)).run(1, event_every=0.02) > 300


def test_with_the_binary_log_it_hurries_only_while_that_is_lost(monkeypatch):
    world = World(monkeypatch, Settings(wake="binlog"))
    assert world.run(1, event_every=0.02) > 300
    world.waker.loops["binlog"]()
    assert world.run(1, event_every=0.02) == 40
