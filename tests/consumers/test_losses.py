"""Consumers apply each event once and in order, although Redis loses data."""

# ruff: noqa: F811

import threading
import time

import pytest

from tests.support.consumer_losses import Shop, quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import (
    KEY,
    Effects,
    add_entry,
    entry_ids,
    group_info,
    group_is_done,
    inbox,
    order,
    record,
    wait_until_reading,
    write,
)
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.restorable_redis import restorable_redis
from tests.support.waiting import until, wait_until
from zzol_relay import Stream
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.consumers.redis.group import Group
from zzol_relay.server.trimming import trimming
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, ConsumerHandled

pytestmark = [pytest.mark.usefixtures("relay_tables", "quick"), ON_ONE_DATABASE]

BRIEF = Stream(name="orders", groups=True, retention=0.001)


class Held:
    """A handler that stays in its first event until it is released."""

    def __init__(self):
        self.entered, self.release = threading.Event(), threading.Event()

    def __call__(self, session, event):
        self.entered.set()
        assert self.release.wait(30)
        write(session, event)


def counted(relay, outcome):
    return sum(getattr(fact, outcome) for fact in relay.facts.of(ConsumerHandled))


def wait_for_trimming(monkeypatch, group="billing"):
    """Until a whole round of trimming has begun and ended."""
    trim, rounds = Group.trim, []

    async def counting(self, *arguments):
        trimmed = await trim(self, *arguments)
        rounds.append(self.name)
        return trimmed

    monkeypatch.setattr(Group, "trim", counting)
    wait_until(lambda: rounds.count(group) >= 2)


@pytest.mark.extended
@pytest.mark.parametrize("meanwhile", ["paused", "stopped"])
@pytest.mark.parametrize("start", ["begin", "end"])
def test_a_consumer_that_comes_back_after_a_loss_and_the_retention_handles_everything(
    shop, effects, monkeypatch, meanwhile, start
):
    """Another consumer goes on and trims, and no worker has noticed the loss yet."""
    here = shop(BRIEF, heartbeat_interval=0.5)
    billing = here.consume(declare={"start": start})
    here.consume(lambda session, event: None, "audit")
    here.work()
    if meanwhile == "paused":
        here.worker.pauses.pause("consumer", "billing", reason="test")
        wait_until(billing.paused)
    else:
        billing.stop()
    here.redis.flushall()
    here.app.ping_redis()
    for channel in "ABC":
        here.record(channel, range(100))
    wait_until(
        lambda: (
            here.app._process.outbox.poller.run_once() is not None and inbox(here.engine, "audit") == {"applied": 300}
        )
    )
    wait_until(lambda: group_is_done(here.redis, "audit"))
    wait_for_trimming(monkeypatch, "audit")
    assert here.redis.xlen(KEY) == 300

    if meanwhile == "paused":
        here.worker.pauses.resume("consumer", "billing")
    else:
        here.consume(declare={"start": start})
    effects.wait_for(300)
    assert [effects.of(channel) for channel in "ABC"] == [list(range(100))] * 3
    wait_until(lambda: here.redis.xlen(KEY) == 0)


@pytest.mark.extended
def test_a_group_that_was_destroyed_by_hand_begins_at_the_end_again(shop, effects):
    here = shop()
    here.consume(declare={"start": "end"}).stop()
    here.record("A", [1])
    here.work()
    here.redis.xgroup_destroy(KEY, "billing")
    here.consume(declare={"start": "end"})
    here.record("A", [2])
    here.finish()
    assert effects.of("A") == [2]


@pytest.mark.extended
def test_a_repair_brings_no_events_from_before_the_consumers_start(shop, effects):
    here = shop()
    here.record("A", [1, 2])
    here.record("B", [1])
    here.work()
    billing = here.consume(declare={"start": "end"})
    here.record("A", [3])
    here.finish()
    billing.stop()
    here.record("B", [2])
    here.work()
    here.redis.flushall()
    here.work()
    here.consume(declare={"start": "end"})
    here.finish()
    assert effects.all() == [("A", 3), ("B", 2)]


@pytest.mark.extended
def test_an_older_copy_takes_the_backlog_away_and_no_entry_counts_as_lost(engine, make_relay, effects):
    """The copy has the shard lease and pending list. The process has only the ids of most entries."""
    with restorable_redis() as older, older.client() as client:
        here, held = Shop(engine, make_relay, client, redis_url=older.server.url), Held()
        billing = here.consume(held, consumer_channel_capacity=2, consumer_lease=60)
        here.record("A", range(3))
        assert held.entered.wait(30)
        wait_until(lambda: group_info(client)["pending"] == 3)
        older.save()
        here.record("A", range(3, 20))
        here.work()
        wait_until(lambda: group_info(client)["pending"] == 20)
        older.come_back()
        here.record("A", [20])
        here.work()
        held.release.set()
        here.finish()
        assert effects.of("A") == list(range(21))
        assert (counted(billing, "lost"), counted(billing, "gaps"), inbox(engine)) == (0, 0, {"applied": 21})
        billing.stop()


@pytest.mark.extended
def test_restarts_of_redis_cost_no_attempts(engine, make_relay, effects):
    with restorable_redis() as older, older.client() as client:
        here, held, deliveries = Shop(engine, make_relay, client, redis_url=older.server.url), Held(), []
        billing = here.consume(lambda session, event: (deliveries.append(event.deliveries), held(session, event)))
        here.record("A", [1])
        assert held.entered.wait(30)
        here.record("A", [2])
        wait_until(lambda: group_info(client)["pending"] == 2)
        older.save()
        older.come_back()
        here.record("B", [1])
        here.work()
        wait_until(lambda: group_info(client)["pending"] == 3)
        held.release.set()
        here.finish()
        assert (effects.of("A"), deliveries) == ([1, 2], [1, 1, 1])
        billing.stop()


@pytest.mark.extended
def test_an_entry_that_gets_the_id_of_a_lost_one_is_not_taken_for_it(shop, effects):
    """A Redis whose clock is behind gives the same ids again."""
    here, held = shop(), Held()
    here.consume(held)
    id_ = add_entry(here.redis, "A", 1, sequence=1)
    assert held.entered.wait(30)
    ((_, fields),) = here.redis.xrange(KEY)
    with here.redis.pipeline() as pipeline:
        pipeline.flushall()
        pipeline.xadd(KEY, fields | {"id": fields["id"][:-12] + "0" * 12, "sequence": 2, "data": 2}, id=id_)
        pipeline.execute()
    wait_until(lambda: (group_info(here.redis) or {}).get("pending"))
    held.release.set()
    wait_until(lambda: group_is_done(here.redis))
    assert effects.of("A") == [1, 2]


@pytest.mark.extended
def test_a_dead_letter_with_the_entry_id_of_an_earlier_one_is_kept(shop):
    here = shop()
    here.consume(lambda session, event: 1 / 0, max_attempts=1)
    id_ = add_entry(here.redis, "A", 1)
    wait_until(lambda: group_is_done(here.redis))
    ((_, fields),) = here.redis.xrange(KEY)
    here.redis.flushall()
    here.redis.xadd(KEY, fields | {"id": fields["id"][:-12] + "0" * 12}, id=id_)
    wait_until(lambda: group_is_done(here.redis))
    assert here.worker.status().backlog.consumer_dead_letters == {"billing": 2}


@pytest.mark.parametrize("fetches_first", [False, True])
def test_repaired_events_that_were_applied_dead_or_waiting_for_a_retry(shop, effects, fetches_first):
    here, fixed, calls = shop(), threading.Event(), []

    def handle(session, event):
        calls.append((event.key, event.data))
        if event.key != "applied" and event.data == 1 and not fixed.is_set():
            raise ValueError("not yet")
        write(session, event)

    gives_up = here.consume(handle, max_attempts=1)
    here.record("applied", [1, 2])
    here.record("dead", [1, 2])
    (replayed,) = record(here.make(mode="polling"), here.engine, [order("replayed", 1)])
    execute(here.engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER' WHERE channel = 'orders:replayed'")
    here.worker.dead_letters.replay([replayed.event_id])
    here.finish()
    assert len(gives_up.facts.of(ConsumerDeadLettered)) == 2
    gives_up.stop()
    calls.clear()
    billing = here.consume(handle, max_attempts=1000, retry_delay=0.2, retry_delay_max=0.2)
    here.record("retried", [1, 2])
    billing.facts.wait_for(ConsumerFailed)
    here.work()
    here.redis.flushall()
    if fetches_first:
        wait_until_reading(here.redis)
    here.work()
    fixed.set()
    effects.wait_for(5)
    here.finish()
    assert (set(calls[:-1]), calls[-1]) == ({("retried", 1)}, ("retried", 2))
    assert (inbox(here.engine), len(entry_ids(here.redis))) == ({"applied": 5, "dead": 2}, 7)


@pytest.mark.extended
@pytest.mark.parametrize(("days", "handled"), [(0, [(2, False), (1, True)]), (8, [(2, False)])])
def test_a_repaired_event_behind_later_ones_is_a_replay(shop, days, handled):
    """As after a republish that Redis has lost again. But the inbox forgets after a week what was handled."""
    here, seen = shop(), []
    here.consume(lambda session, event: seen.append((event.data, event.replayed)), declare={"on_replay": "apply"})
    add_entry(here.redis, "A", 2, sequence=2)
    add_entry(here.redis, "A", 1, sequence=1, formerids=f"{round(time.time() - days * 86400) * 1000}-0 nonsense")
    wait_until(lambda: group_is_done(here.redis))
    assert seen == handled


@pytest.mark.extended
def test_a_running_consumer_follows_the_number_of_shards(shop, effects):
    """It misses nothing of a new shard, even if it comes there later than the first events."""
    here = shop()
    billing = here.consume(declare={"start": "end"}, heartbeat_interval=3600)
    for shards in (4, 2):
        execute(here.engine, f"UPDATE zzol_relay_stream SET shards = {shards}, resharded = 1")
        for relay in (here.app, here.worker):
            relay._process.deployment.refresh()
        for channel in "ABCDEFGH":
            here.record(channel, [shards])
        here.work()
        billing._process.deployment.refresh()
        effects.wait_for(8 if shards == 4 else 16)
    assert {channel: effects.of(channel) for channel in "ABCDEFGH"} == {channel: [4, 2] for channel in "ABCDEFGH"}
    wait_until(lambda: sum(loop.startswith("consumer") for loop in billing.health().loops) == 2)


@pytest.mark.extended
async def test_the_trimmer_for_other_languages_follows_the_shards_and_waits_for_a_lost_group(shop, database_url):
    here = shop(BRIEF, database_url=database_url)
    keys = stream_keys("zzol", "orders", 2)
    async with trimming(here.app, lambda event: None):
        execute(here.engine, "UPDATE zzol_relay_stream SET shards = 2, resharded = 1")
        here.app._process.deployment.refresh()
        here.redis.xgroup_create(KEY, "php", "0", mkstream=True)
        here.work()
        here.redis.flushall()
        here.redis.xadd(keys[0], {"needed": "yes"}, id="1-1")
        for _ in range(2):
            here.redis.xadd(keys[1], {"needed": "no"})
            await until(lambda: here.redis.xlen(keys[1]) == 0)
        assert here.redis.xlen(keys[0]) == 1


@pytest.mark.extended
def test_a_consumer_with_a_database_of_its_own_meets_no_gap(shop, sqlite_engine):
    here, effects = shop(), Effects(sqlite_engine)
    billing = here.consume(on=sqlite_engine, source="billing")
    here.record("A", [1])
    here.finish()
    billing.stop()
    here.record("A", [2, 3])
    here.work()
    here.redis.flushall()
    billing = here.consume(on=sqlite_engine, source="billing")
    here.record("A", [4])
    here.record("B", [1])
    wait_until(lambda: here.app._process.outbox.poller.run_once() is not None and effects.of("B") == [1])
    assert effects.of("A") == [1], "the fourth waits in the outbox until a worker has sent the lost ones"
    here.finish()
    assert (effects.of("A"), counted(billing, "gaps")) == ([1, 2, 3, 4], 0)
