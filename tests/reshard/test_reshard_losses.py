"""The number of shards changes, and then Redis loses data or returns with a copy from before the change."""

import asyncio

import pytest
from sqlalchemy.orm import Session

from tests.support.consumers import write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until, wait_until
from zzol_relay import Event, Stream
from zzol_relay.base.redis.keys import shard_of, stream_keys

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

KEYS = [str(number) for number in range(16)]
ROOMS = [f"room:{key}" for key in KEYS]


def publish(here, count):
    with Session(here.engine) as session, session.begin():
        here.app.record_all(session, [Event(room, "t", 1) for room in ROOMS for _ in range(count)])
    here.settle()


def sequences(here, shards):
    """What each room has in its own shard."""
    found = {room: [] for room in ROOMS}
    for index, key in enumerate(stream_keys("zzol", "room", shards)):
        for _, fields in here.redis.xrange(key):
            if shard_of(fields["subject"], shards) == index:
                found[fields["subject"]].append(int(fields["sequence"]))
    return found


def stop_the_clock(here, shards):
    """All entries get the same millisecond, so a change of shards has to raise the numbers in their ids."""
    soon = (here.redis.time()[0] + 30) * 1000
    for key in stream_keys("zzol", "room", shards):
        here.redis.xgroup_create(key, "maker", mkstream=True)
        here.redis.xgroup_destroy(key, "maker")
        here.redis.execute_command("XSETID", key, f"{soon}-0")


def save_after_the_dedup_window(here):
    here.redis.delete("none", *here.redis.keys("*:seen:*"))
    here.older.save()


@pytest.mark.extended
@pytest.mark.parametrize("layouts", [(4, 2), (2, 3), (2, 4, 2)], ids=str)
def test_a_copy_from_before_the_change_is_repaired_without_an_operator(deploy, layouts, monkeypatch):
    # The stopped clock stands for entries from one millisecond, and not for a clock that is wrong.
    monkeypatch.setattr("zzol_relay.reshard.resharding.Resharding._require_clock_past_entries", lambda *_: None)
    first, *between, last = layouts
    here = deploy(Stream(name="room", shards=first))
    stop_the_clock(here, first)
    publish(here, 2)
    for shards in between:
        here.app.reshard("room", shards)
    save_after_the_dedup_window(here)
    publish(here, 2)
    here.app.reshard("room", last)
    here.settle()
    here.older.come_back()
    here.settle()
    publish(here, 1)
    assert here.worker.republish.loss() is None
    assert sequences(here, last) == {room: list(range(1, 6)) for room in ROOMS}


@pytest.mark.extended
def test_moved_entries_that_are_trimmed_before_the_next_check_do_not_come_again(deploy):
    """The new shard of a channel remembers nothing of it, so only the shard's history can tell trimming from a loss."""
    here = deploy(Stream(name="room", shards=2))
    publish(here, 3)
    here.app.reshard("room", 3)
    for key in stream_keys("zzol", "room", 3):
        here.redis.xtrim(key, maxlen=1, approximate=False)
    left = sequences(here, 3)
    here.settle()
    assert sequences(here, 3) == left
    assert here.worker.republish.loss() is None


@pytest.mark.extended
def test_moved_entries_come_back_although_the_copy_has_the_newest_entry(deploy):
    here = deploy(Stream(name="room", shards=2))
    publish(here, 1)
    stays = next(room for room in ROOMS if shard_of(room, 2) == 0)
    here.publish(stays.removeprefix("room:"))
    before = sequences(here, 2)
    save_after_the_dedup_window(here)
    here.app.reshard("room", 1)
    here.settle()
    here.older.come_back()
    here.settle()
    assert sequences(here, 1) == before


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new"), [(1, 4), (4, 2)])
def test_a_consumer_that_began_at_the_end_gets_no_earlier_events(deploy, effects, old, new):
    here = deploy(Stream(name="room", shards=old, groups=True))
    for room in sorted(ROOMS, key=lambda room: shard_of(room, old)):
        here.record(room.removeprefix("room:"))
        here.worker.run_once()
    consumer = here.make(worker=False, start=False)
    consumer.consumer("late", stream="room", start="end")(write)
    consumer.start()
    keys = stream_keys("zzol", "room", old)
    wait_until(lambda: all(here.redis.xinfo_groups(key) for key in keys))
    here.app.reshard("room", new)
    here.settle()
    here.redis.flushall()
    here.settle()
    publish(here, 1)

    def has_handled_all():
        groups = [group for key in stream_keys("zzol", "room", new) for group in here.redis.xinfo_groups(key)]
        return [(group["lag"], group["pending"]) for group in groups] == [(0, 0)] * new

    wait_until(has_handled_all)
    consumer.stop()
    assert effects.count() == len(ROOMS)


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new"), [(4, 2), (2, 4)])
async def test_a_projection_that_starts_on_a_copy_from_before_has_each_event_once(deploy, old, new, monkeypatch):
    # As after thousands of events, the snapshot knows most of them only by a range of entry ids.
    monkeypatch.setattr("zzol_relay.subscriptions.seen_events._EVENTS_PER_GENERATION", 1)
    here = deploy(Stream(name="room", shards=old))

    async def count_to(expected):
        relay = here.make(worker=False, start=False)
        counting = relay.projection("count", stream="room", state=int, apply=lambda n, _: ((n or 0) + 1, None))
        async with relay, counting as counts:
            try:
                await until(lambda: dict(counts) == dict.fromkeys(KEYS, expected), 10)
            except TimeoutError:
                assert dict(counts) == dict.fromkeys(KEYS, expected)
            assert (len(counts), list(counts.values())) == (len(KEYS), [expected] * len(KEYS))

    publish(here, 2)
    await count_to(2)
    save_after_the_dedup_window(here)
    publish(here, 1)
    await count_to(3)
    await asyncio.to_thread(here.app.reshard, "room", new)
    here.settle()
    here.older.come_back()
    here.settle()
    publish(here, 1)
    await count_to(4)
