"""A change of shards while everything runs: consumers, projections, subscriptions and WebSocket clients."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from sqlalchemy.orm import Session

from loadtest.harness.cluster import start_cluster
from tests.support.consumers import write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import serving
from tests.support.outbox import column, execute
from tests.support.room_history import by_room, remember
from tests.support.selection import first_few
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until
from zzol_relay import Event, ReshardError, Stream, stream_keys
from zzol_relay.telemetry import DataLossDetected, EntriesMissed

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ROOMS = [str(number) for number in range(35)]
WATCHED = ROOMS[:8]


@pytest.fixture(params=first_few(["single", "cluster"], 1))
def options(request):
    with start_cluster(down_after_ms=120_000) if request.param == "cluster" else contextlib.nullcontext() as cluster:
        yield {"redis_url": cluster.url} if cluster else {}


@pytest.fixture
def record(engine):
    def record(relay, number, rooms=ROOMS, **options):
        with Session(engine) as session, session.begin():
            for room in sorted(rooms):
                relay.record(session, Event(f"room:{room}", "t", number), **options)

    return lambda *arguments, **options: asyncio.to_thread(record, *arguments, **options)


async def test_nothing_is_lost_or_reordered(engine, make_relay, effects, facts, options, record):
    def make(shards, **more):
        stream = Stream(name="room", shards=shards, groups=True, durable=True)
        # Events that are recorded during the pause wait for poller_delay.
        return make_relay(engine, [stream], start=False, poller_delay=2, **options, **more)

    app, operator = make(1), make_relay(engine, [], start=False, worker=False, **options)
    may_consume, heard = threading.Event(), []

    @app.consumer("slow", stream="room")
    def consume(session, event):
        assert may_consume.wait(60)
        write(session, event)

    async def change(shards, number):
        """The consumer is behind when the stream is paused. Events are recorded during the pause."""
        may_consume.clear()
        await record(app, number)
        await until(lambda: len(heard) >= (number + 1) * len(ROOMS))
        said = []
        command = asyncio.create_task(asyncio.to_thread(operator.reshard, "room", shards, progress=said.append))
        await until(lambda: command.done() or any("group slow" in line for line in said))
        await record(app, number + 1)
        may_consume.set()
        assert await command

    async def all_have(count):
        expected = {room: list(range(count)) for room in ROOMS}
        with contextlib.suppress(TimeoutError):
            await until(lambda: effects.count() == len(heard) == count * len(ROOMS) and dict(states) == expected, 60)
        assert (by_room(effects.all()), by_room(heard), dict(states)) == (expected, expected, expected)
        for peer in peers:
            await peer.has(*range(count))

    async with (
        app,
        app.subscribe("room", lambda _, entries: heard.extend((each.key, each.json()) for each in entries)),
        app.projection("all", stream="room", state=list, apply=remember) as states,
        serving(app) as served,
    ):
        peers = [await served.peer(room) for room in WATCHED]
        await record(app, 2, at=timedelta(hours=1))
        await change(4, 0)
        await all_have(2)
        execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = UTC_TIMESTAMP(6)")
        await all_have(3)
        await change(3, 3)
        await all_have(5)
        # This process still declares one shard.
        async with (
            make(1, worker=False) as late,
            late.projection("all", stream="room", state=list, apply=remember) as new,
        ):
            assert dict(new) == dict(states)
            await record(late, 5)
            await all_have(6)
        await until(lambda: statuses(engine) == {"PUBLISHED": 6 * len(ROOMS)})
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_shard WHERE lost_since IS NOT NULL") == [0]
    assert (facts.of(DataLossDetected), facts.of(EntriesMissed)) == ([], [])


@pytest.mark.extended
async def test_a_dead_letter_is_replayed_to_the_new_shard_and_clients_of_ordinary_streams_are_told(
    engine, make_relay, record
):
    app = make_relay(engine, [Stream(name="room")], start=False)
    async with app, serving(app) as served:
        peer = await served.peer(*WATCHED)
        await asyncio.to_thread(app.pauses.pause, "stream", "room", reason="a test", force=True)
        await until(lambda: app._process.deployment.pauses.current)
        await record(app, 0, WATCHED)
        execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER'")
        app.pauses.resume("stream", "room")
        assert await asyncio.to_thread(app.reshard, "room", 4)
        await peer.cut()
        again = await served.peer(like=peer)
        for room in WATCHED:
            assert not (await again.subscribe_retrying(room)).get("recovered")
        app.dead_letters.replay([letter.event_id for letter in app.dead_letters.list()])
        await again.has(*[0] * len(WATCHED))
    assert len(set(column(engine, "SELECT stream_key FROM zzol_outbox_event"))) > 1


@pytest.mark.extended
async def test_resharding_waits_for_a_subscription_whose_loop_is_blocked(engine, make_relay, facts):
    # The command does not wait for a process that has missed two heartbeats.
    app, heard, said = make_relay(engine, [Stream(name="room")], start=False, heartbeat_interval=2.0), [], []
    async with app, app.subscribe("room", lambda _, entries: heard.extend(each.key for each in entries)):
        await asyncio.to_thread(app.beat)
        with ThreadPoolExecutor() as threads:
            # More than one read returns.
            for room in ROOMS * 20:
                app.publish_sync(f"room:{room}", "t")
            command = threads.submit(app.reshard, "room", 4, progress=said.append)
            wait_until(lambda: command.done() or any("has not read all events" in line for line in said))
            with contextlib.suppress(TimeoutError):
                command.result(1.0)
            assert await asyncio.wrap_future(command)
    assert (heard, facts.of(EntriesMissed)) == (ROOMS * 20, [])


@pytest.mark.extended
@pytest.mark.parametrize("loss", ["emptied", "older copy"])
async def test_a_loss_right_after_the_change(engine, make_relay, effects, own_redis, own_client, record, loss):
    app = make_relay(engine, [Stream(name="room", groups=True)], start=False, redis_url=own_redis.url)
    app.consumer("all", stream="room")(write)
    heard = []

    async def all_have(count):
        expected = {room: list(range(count)) for room in WATCHED}
        with contextlib.suppress(TimeoutError):
            await until(lambda: effects.count() == len(heard) == count * len(WATCHED) and dict(states) == expected, 30)
        assert (by_room(effects.all()), by_room(heard), dict(states)) == (expected, expected, expected)

    async with (
        app,
        app.subscribe("room", lambda _, entries: heard.extend((each.key, each.json()) for each in entries)),
        app.projection("all", stream="room", state=list, apply=remember) as states,
    ):
        await record(app, 0, WATCHED)
        await all_have(1)
        own_client.save()
        await record(app, 1, WATCHED)
        assert await asyncio.to_thread(app.reshard, "room", 4)
        await record(app, 2, WATCHED)
        if loss == "emptied":
            own_client.flushall()
        else:
            own_redis.kill()
            own_redis.start()
        await record(app, 3, WATCHED)
        await all_have(4)
        # The first event of a room is in its new shard again, and nobody has got it twice.
        keys = stream_keys("zzol", "room", 4)[1:]
        await until(lambda: all("0" in [each["data"] for _, each in own_client.xrange(key)] for key in keys))
        await record(app, 4, WATCHED)
        await all_have(5)
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_shard WHERE lost_since IS NOT NULL") == [0]


@pytest.mark.extended
async def test_an_event_that_redis_lost_before_it_was_marked_comes_once(engine, make_relay, redis_client, record):
    stream, heard = Stream(name="room"), []
    reader, sender = make_relay(engine, [stream], start=False, worker=False), make_relay(engine, [stream], start=False)
    async with (
        reader,
        reader.subscribe("room", lambda _, entries: heard.extend((each.key, each.json()) for each in entries)),
        reader.projection("all", stream="room", state=list, apply=remember) as states,
    ):
        await record(sender, 0, WATCHED)
        await asyncio.to_thread(sender.run_once)
        await until(lambda: len(heard) == len(states) == len(WATCHED))
        execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = '' WHERE id > 0")
        redis_client.flushall()
        said = []
        command = asyncio.create_task(asyncio.to_thread(sender.reshard, "room", 4, progress=said.append))
        await until(lambda: command.done() or any("must be resent first" in line for line in said))
        async with sender:
            assert await command
            await record(sender, 1, WATCHED)
            await until(lambda: sum(number for _, number in heard) == sum(map(sum, states.values())) == len(WATCHED))
        expected = {room: [0, 1] for room in WATCHED}
        assert (by_room(heard), dict(states)) == (expected, expected)


@pytest.mark.extended
async def test_events_behind_a_dead_letter_do_not_hold_up_the_change_after_a_loss(
    engine, make_relay, redis_client, record
):
    relay = make_relay(engine, [Stream(name="room")], start=False, mode="polling", on_dead_letter="block")
    await record(relay, 0, ["A"])
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER' WHERE id > 0")
    await record(relay, 1, ["A", "B"])
    relay._process.deployment.refresh()
    redis_client.flushall()
    with pytest.raises(ReshardError, match="must be resent first"):
        relay.reshard("room", 4, timeout=0.1)
    assert relay.run_once() == 1
    assert relay.reshard("room", 4)
