"""Consumers with random configurations and events do what ``model.py`` predicts.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-200 .venv/bin/python -m pytest -m 'not variant' tests/consumers/test_at_random.py

A seed fixes the configuration and the events, but not the timing, so a failure may take several runs to reproduce.
Each "process" is a relay with its own engine and threads, which starts much faster than a Python program.
"""

import contextlib
import itertools
import uuid

import pytest

from tests.consumers.model import predict
from tests.consumers.scenarios import draw
from tests.support.consumers import group_is_done, order, record, write
from tests.support.selection import seeds
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater, Stream

USUAL_SEEDS = (16, 7, 32, 35, 8894)
"""Between them, these draw every kind of channel and policy. The last fills the buffer from ten shards at once."""
PAUSES = (
    "runner._POLL_SECONDS",
    "runner._REPLAY_POLL_SECONDS",
    "shard_reader._MAX_POLL_SECONDS",
    "redis.group._BLOCK_SECONDS",
    "scheduling.deferred_lanes.DEFER_SECONDS",
    "failures.failure_policy._BLOCKED_RETRY_SECONDS",
)


class Handler:
    """Writes a row for each event, and then fails if the scenario says so."""

    def __init__(self, events):
        self.events = events
        self.is_fixed = False
        self.gaps = {}

    def handle(self, session, event):
        is_first_call = event.data not in self.gaps
        self.gaps[event.data] = event.gap
        write(session, event)
        match self.events[event.data].fault:
            case "fails once" if is_first_call:
                raise ValueError("bad luck")
            case "asks to wait" if is_first_call:
                raise RetryLater("busy", after=0.1)
            case "rejects":
                raise RejectedError("not allowed")
            case "has a bug" if not self.is_fixed:
                raise ValueError("a bug")


def id_of(number):
    return uuid.UUID(int=number + 1)


def event_of(sent):
    sequence = sent.sequence if sent.is_self_numbered else None
    return order(sent.key, sent.number, sent.type, sequence=sequence, event_id=id_of(sent.number))


def send(relay, engine, events):
    for is_direct, run in itertools.groupby(events, lambda sent: sent.is_direct):
        if is_direct:
            for sent in run:
                relay.publish_sync(event_of(sent))
                if sent.is_sent_twice:
                    relay.publish_sync(event_of(sent))
        else:
            record(relay, engine, [event_of(sent) for sent in run])


def shard_keys(client):
    return set(client.scan_iter("zzol:{orders:*}", count=10_000, _type="stream"))


def delete_missing(client, events):
    for key in shard_keys(client):
        for entry_id, fields in client.xrange(key):
            if events[int(fields["data"])].is_missing:
                client.xdel(key, entry_id)


def assert_effects(effects, model, expected):
    """Wait for as many rows as expected, and compare them."""
    total = sum(map(len, expected.values()))
    # Only a stall ends the wait, since tiny buffers are slow. The comparison then shows what is missing.
    with contextlib.suppress(AssertionError):
        while (count := effects.count()) < total:
            wait_until(lambda count=count: effects.count() > count)
    rows = effects.all()
    for key, numbers in expected.items():
        applied = [number for channel, number in rows if channel == key]
        assert sorted(applied) == sorted(numbers), key
        for group in model[key].ordered:
            assert [one for one in applied if one in group] == [one for one in numbers if one in group], key


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
def test_the_effects_match_the_model(seed, engine, effects, redis_client, make_shop, make_engine, monkeypatch):
    for name in PAUSES:
        monkeypatch.setattr(f"zzol_relay.consumers.{name}", 0.1)
    scenario = draw(seed)
    print(scenario)
    model = predict(scenario)
    stream = Stream(name="orders", shards=scenario.shards, groups=True)
    handler = Handler(scenario.events)
    producer = make_shop(stream).start()
    letters = producer.consumer_dead_letters

    send(producer, engine, scenario.events[: scenario.backlog])
    delete_missing(redis_client, scenario.events)
    for _ in range(scenario.processes):
        relay = make_shop(stream, make_engine(engine.url), consumer_gap_wait=0.1, **scenario.settings)
        relay.consumer("billing", stream="orders", **scenario.options)(handler.handle)
        relay.start()
        # The second process joins while the first one is working on the backlog.
        wait_until(lambda: handler.gaps)
    send(producer, engine, scenario.events[scenario.backlog :])

    assert_effects(effects, model, {key: channel.applied for key, channel in model.items()})
    dead_letters = sorted(id_of(number) for channel in model.values() for number in channel.dead_letters)
    wait_until(lambda: letters.count() >= len(dead_letters))
    assert sorted(letter.event_id for letter in letters.list()) == dead_letters

    handler.is_fixed = True
    getattr(letters, scenario.action)(DeadLetterFilter())
    wait_until(lambda: all(group_is_done(redis_client, key=key) for key in shard_keys(redis_client)))
    assert_effects(effects, model, {key: channel.applied + channel.applied_later for key, channel in model.items()})
    assert letters.count() == 0
    for key, channel in model.items():
        wrong_gaps = {number: not gap for number, gap in channel.gaps.items() if handler.gaps.get(number, gap) != gap}
        assert not wrong_gaps, key
