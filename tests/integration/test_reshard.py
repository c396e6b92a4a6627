"""The command that changes the number of a stream's shards."""

import asyncio
from unittest import mock

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute, record
from tests.support.streams import statuses
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.core.errors import ConfigurationError, ReshardError
from zzol_relay.database.instances import InstanceStore
from zzol_relay.streams.keys import shard_of, stream_keys
from zzol_relay.streams.resharding import ShardMover

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ROOMS = [str(number) for number in range(12)]


@pytest.fixture
def make(engine, make_relay):
    def make(shards=1, retention=600):
        stream = Stream(name="room", shards=shards, groups=True, retention=retention)
        relay = make_relay(engine, [stream], worker=False, mode="polling", start=False)
        relay.run_once()
        return relay

    return make


def layout(engine):
    return column(engine, "SELECT shards FROM zzol_relay_stream")


def counting(relay):
    return relay.projection("count", stream="room", state=int, apply=lambda state, entry: ((state or 0) + 1, None))


async def count_once(relay, engine, expected):
    async with counting(relay) as counts:
        for room in ROOMS:
            record(relay, engine, room)
        relay.run_once()
        await until(lambda: dict(counts) == dict.fromkeys(ROOMS, expected))
    await relay.__aexit__()


class Killed(BaseException):
    pass


async def test_states_and_order_survive_a_change_up_and_down(make, engine, redis_client):
    await count_once(make(), engine, 1)
    for count, shards in enumerate((4, 3), 2):
        assert await asyncio.to_thread(make(layout(engine)[0]).reshard, "room", shards)
        await count_once(make(shards), engine, count)
        for index, key in enumerate(stream_keys("zzol", "room", shards)):
            found = sorted(fields["subject"] for _, fields in redis_client.xrange(key))
            assert found == sorted(f"room:{room}" for room in ROOMS if shard_of(f"room:{room}", shards) == index)
    assert statuses(engine) == {"PUBLISHED": 36}
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE former_entry_ids IS NOT NULL") == [0]


@pytest.mark.parametrize("accident", ["killed", "emptied"])
async def test_states_survive_an_accident_after_the_switch(make, engine, redis_client, accident):
    await count_once(make(4), engine, 1)
    relay, fill, calls = make(4), ShardMover.fill, []

    def fill_with_accident(*arguments):
        calls.append(1)
        if len(calls) == 2 and accident == "killed":
            raise Killed
        if len(calls) == 2:
            redis_client.flushall()
        return fill(*arguments)

    with mock.patch.object(ShardMover, "fill", fill_with_accident):
        if accident == "killed":
            with pytest.raises(Killed):
                relay.reshard("room", 2)
            with pytest.raises(ConfigurationError, match="zzol-relay reshard room 2"):
                relay.pauses.resume("stream", "room")
        assert relay.reshard("room", 2)
    assert relay.pauses.list() == []
    await count_once(make(2), engine, 2)


def test_a_group_that_is_behind_holds_it_up_and_is_then_created_on_the_new_shards(make, engine, redis_client):
    relay = make()
    redis_client.xgroup_create(KEY, "php", "0", mkstream=True)
    record(relay, engine)
    relay.run_once()
    with pytest.raises(ReshardError, match="group php has not handled"):
        relay.reshard("room", 4, timeout=0.01)
    assert (layout(engine), relay.pauses.list(), redis_client.xlen(KEY)) == ([1], [], 1)
    redis_client.xreadgroup("php", "one", {KEY: ">"}, noack=True)
    # Its sender died before it marked the row.
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = ''")
    assert relay.reshard("room", 4)
    assert statuses(engine) == {"PUBLISHED": 1}
    assert [redis_client.xinfo_groups(key)[0]["name"] for key in stream_keys("zzol", "room", 4)] == ["php"] * 4


def test_lost_events_are_repaired_first(make, engine, redis_client):
    relay = make()
    record(relay, engine, count=3)
    relay.run_once()
    redis_client.flushall()
    with pytest.raises(ReshardError, match="lost wait for a worker"):
        relay.reshard("room", 2, timeout=0.01)
    assert (layout(engine), relay.pauses.list()) == ([1], [])


def test_refusals_change_nothing(make, engine, database):
    relay = make()
    assert not relay.reshard("room", 1)
    for stream, shards in (("room", 0), ("room", 1025), ("rom", 2)):
        with pytest.raises(ConfigurationError):
            relay.reshard(stream, shards)
    InstanceStore(database).beat(b"o" * 16, "old:1", "0.1.0", "app", "closed", {})
    with pytest.raises(ReshardError, match=r"earlier release.*old:1"):
        relay.reshard("room", 2)
    assert (layout(engine), relay.pauses.list()) == ([1], [])


def test_the_command_shows_its_progress(make, engine, child_env):
    make()
    answer = run_cli("reshard", "room", "4", **child_env)
    assert (answer.code, answer.out.splitlines()[0], layout(engine)) == (0, "paused the stream room", [4])
