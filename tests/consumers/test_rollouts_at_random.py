"""A small change to an application is rolled out under traffic, and each event takes effect once and in order.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-200 .venv/bin/python -m pytest -m 'not variant' tests/consumers/test_rollouts_at_random.py

A seed fixes the change and the steps, but not the timing. Each "process" is a relay with its own threads.
"""

import dataclasses
import random
import time

import pytest

from tests.consumers.releases import CHANGES, Release, releases_of
from tests.support.consumers import group_info, group_is_done, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.selection import seeds
from tests.support.waiting import wait_until
from zzol_relay import Relay, Stream
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.testing.publishing import count_unpublished

USUAL_SEEDS = (0, 1, 2, 4)
PAUSES = (
    "consumers.runner._POLL_SECONDS",
    "consumers.shard_reader._MAX_POLL_SECONDS",
    "consumers.redis.group._BLOCK_SECONDS",
    "consumers.scheduling.deferred_lanes.DEFER_SECONDS",
    "consumers.transactions.transaction._NEWER_TYPE_RETRY_SECONDS",
    "base.deployment.sql.announcements.REUSE_SECONDS",
)
SETTINGS = {"max_attempts": 1, "poller_delay": 0.5, "poll_interval": 0.2, "recovery_interval": 1.0}
KEYS = "ABCD"


@dataclasses.dataclass
class Process:
    release: Release
    relay: Relay


@dataclasses.dataclass(frozen=True)
class Sent:
    key: str
    number: int
    type: str


class Deployment:
    """The application's processes, of which each records events and runs the consumer."""

    def __init__(self, chance, engine, client, make_relay):
        self.chance = chance
        self.engine = engine
        self.client = client
        self.make_relay = make_relay
        self.stream = Stream(name="orders", shards=chance.choice((1, 2, 3)), groups=True)
        self.keys = stream_keys("zzol", "orders", self.stream.shards)
        self.processes = []
        self.sent = []

    @property
    def operator(self):
        return self.processes[0].relay

    def start(self, release):
        relay = self.make_relay(self.engine, [self.stream], start=False, **SETTINGS)
        release.declare(relay)
        relay.start()
        self.processes.append(Process(release, relay))
        self.send(self.processes[-1])

    def stop(self, process):
        self.send(process)
        self.processes.remove(process)
        process.relay.stop()

    def send(self, process):
        """Record an event of each of the process's types, and a few more. The consumers work on them meanwhile."""
        types = [*process.release.records, *self.chance.choices(process.release.records, k=2)]
        self.chance.shuffle(types)
        first = len(self.sent)
        self.sent += [Sent(self.chance.choice(KEYS), number, type_) for number, type_ in enumerate(types, first)]
        events = [process.release.event(each.key, each.number, each.type) for each in self.sent[first:]]
        record(process.relay, self.engine, events)
        # Vary how far the consumers get before the next step.
        time.sleep(self.chance.choice((0, 0.02, 0.12)))

    def replace(self, process, release):
        if self.chance.random() < 0.5:
            self.start(release)
            self.stop(process)
        else:
            self.stop(process)
            self.start(release)

    def roll_out(self, release, limit=None):
        outdated = [each for each in self.processes if each.release != release]
        self.chance.shuffle(outdated)
        for process in outdated[:limit]:
            self.replace(process, release)
            if self.chance.random() < 0.2:
                restarted = self.chance.choice(self.processes)
                # Replace only its relay, because it may be among the outdated ones.
                self.stop(restarted)
                self.start(restarted.release)
                restarted.relay = self.processes.pop().relay
                self.processes.append(restarted)

    def roll_back(self, release):
        self.roll_out(release)
        # Skip the minute for which the abandoned release still counts.
        earlier = "lease_until = lease_until - INTERVAL 2 MINUTE"
        execute(self.engine, f"UPDATE zzol_relay_duty SET {earlier} WHERE name LIKE 'consumer:%'")

    def rename_in_a_pause(self, old, new):
        self.operator.pauses.pause("stream", "orders", reason="a rename")
        wait_until(lambda: all(each.relay.paused() for each in self.processes))
        self.wait_until_handled(old.name)
        self.roll_out(new)
        wait_until(lambda: all(group_info(self.client, new.name, key) for key in self.keys))
        self.operator.pauses.resume("stream", "orders")

    def wait_until_handled(self, name):
        wait_until(lambda: all(group_is_done(self.client, name, key) for key in self.keys))


@ON_ONE_DATABASE
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
def test_each_event_has_the_effect_of_one_release(seed, engine, effects, redis_client, make_relay, monkeypatch):
    for name in PAUSES:
        monkeypatch.setattr(f"zzol_relay.{name}", 0.05 if "DEFER" in name or "REUSE" in name else 0.1)
    chance = random.Random(seed)
    change = list(CHANGES)[seed % len(CHANGES)]
    releases = releases_of(change, Release(is_task="task" not in change and chance.random() < 0.3))
    *_, old, new = releases
    is_rolled_back = chance.random() < 0.25 and change != "rename in a pause"
    print(change, releases, f"{is_rolled_back=}")

    deployment = Deployment(chance, engine, redis_client, make_relay)
    for _ in range(chance.choice((2, 2, 3))):
        deployment.start(releases[0])
    wait_until(lambda: all(group_info(redis_client, old.name, key) for key in deployment.keys))
    for release in releases[1:-1]:
        deployment.roll_out(release)
    if change == "rename in a pause":
        deployment.rename_in_a_pause(old, new)
    else:
        deployment.roll_out(new, chance.randint(1, 3) if is_rolled_back else None)
    if new.name != old.name and change != "rename in a pause":
        relays = [each.relay for each in deployment.processes if each.release == new]
        wait_until(lambda: any(each.health().problems for each in relays) or group_info(redis_client, new.name))
        # A refusal says to run the old name.
        is_rolled_back |= not group_info(redis_client, new.name)
    if is_rolled_back:
        deployment.roll_back(old)
    wait_until(lambda: not count_unpublished(deployment.operator))
    deployment.wait_until_handled((old if is_rolled_back else new).name)

    def must_apply(type_):
        """Every release handles it, or else those that record it do, and have stayed."""
        relevant = [each for each in releases if type_ in each.records or (is_rolled_back and each == old)]
        return all(type_ in each.handles for each in relevant)

    def may_apply(type_):
        return any(type_ in each.handles for each in releases)

    assert deployment.operator.consumer_dead_letters.count() == 0
    for key in KEYS:
        applied = effects.of(key)
        sent = [each for each in deployment.sent if each.key == key and may_apply(each.type)]
        assert applied == [each.number for each in sent if must_apply(each.type) or each.number in applied], key
