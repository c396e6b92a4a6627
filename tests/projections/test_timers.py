"""Which events the timers of a state publish, and where."""

import asyncio
import dataclasses

import pytest

from tests.support.streams import entries
from tests.support.waiting import until
from zzol_relay import Stream, stream_keys
from zzol_relay.projections import Timer
from zzol_relay.projections.timers import Timers
from zzol_relay.telemetry import DirectFailed

PAST = 1_000
FAR_FUTURE = 10**13


@pytest.fixture
async def relay(sqlite_engine, make_relay):
    streams = [Stream(name="room"), Stream(name="mail")]
    async with make_relay(sqlite_engine, streams, start=False, worker=False) as relay:
        yield relay


async def start_with(relay, *timers):
    """Start a projection in which room A has these timers."""
    rooms = relay.projection("rooms", stream="room", state=int, apply=lambda *_: (1, None), timers=lambda _: timers)
    await rooms.start()
    await rooms.publish("room:A", "open")


async def fired(redis_client):
    """The type and data of the events between "open" and "end"."""
    await until(lambda: entries(redis_client)[-1].type == "end")
    return [(entry.type, entry.data) for entry in entries(redis_client)[1:-1]]


@pytest.mark.parametrize("change", [{"at": PAST + 1}, {"type": "knock"}, {"data": 2}], ids=["time", "type", "data"])
async def test_timers_that_differ_in_one_field_both_fire(change, relay, redis_client):
    first = Timer(PAST, "ring", 1)
    second = first._replace(**change)
    await start_with(relay, first, second, Timer(PAST + 2, "end"))
    assert await fired(redis_client) == [(first.type, first.data), (second.type, second.data)]


async def test_a_timer_publishes_to_the_stream_that_it_names(relay, redis_client):
    await start_with(relay, Timer(PAST, "remind", stream="mail"), Timer(PAST + 1, "end"))
    assert await fired(redis_client) == []
    ((_, fields),) = redis_client.xrange(*stream_keys("zzol", "mail", 1))
    assert (fields["subject"], fields["type"]) == ("mail:A", "remind")


async def test_a_due_timer_does_not_wait_for_a_distant_one(relay, redis_client):
    await start_with(relay, Timer(FAR_FUTURE, "expire"), Timer(PAST, "end"))
    assert await fired(redis_client) == []


@pytest.mark.extended
async def test_a_timer_that_redis_refuses_is_retried_before_later_ones(
    sqlite_engine, make_relay, redis_server, redis_client, facts
):
    redis_client.acl_setuser(
        "game", enabled=True, passwords=["+p"], keys=["zzol:{room:*"], commands=["+@all"], reset=True
    )
    url = redis_server.url.replace("redis://", "redis://game:p@")
    streams = [Stream(name="room"), Stream(name="mail")]
    async with make_relay(sqlite_engine, streams, start=False, worker=False, redis_url=url) as relay:
        await start_with(relay, Timer(PAST, "remind", stream="mail"), Timer(PAST + 1, "end"))
        await until(lambda: facts.of(DirectFailed))
        redis_client.execute_command("ACL", "SETUSER", "game", "allkeys")
        assert await fired(redis_client) == []
        assert redis_client.xlen(*stream_keys("zzol", "mail", 1)) == 1


async def fire_live_and_loaded(relay, redis_client, timers):
    """Fire the timers of the state 30, then those of its snapshot, which loads as 30.0. Return the events' data."""
    for end in (Timer(PAST + 1, "end"), Timer(PAST + 2, "end")):
        rooms = relay.projection(
            "rooms",
            stream="room",
            state=float,
            apply=lambda price, entry: (price or 30, None),
            timers=lambda price, end=end: [*timers(price), end],
        )
        async with rooms:
            if not rooms:
                await rooms.publish("room:A", "open")
            await until(lambda end=end: [each.type for each in entries(redis_client)].count("end") == end.at - PAST)
    return [entry.data for entry in entries(redis_client) if entry.type == "sold"]


@pytest.mark.parametrize(
    ("timers", "expected"),
    [
        (lambda price: [Timer(PAST, "sold", {"price": price})], "[{'price': 30}]"),
        (lambda price: [Timer(price, "sold", 1)], "[1]"),
        (lambda price: [Timer(PAST, "sold", price), Timer(PAST, "sold", price + 1)], "[30, 31]"),
        (lambda price: [Timer(PAST, "sold", 1), Timer(PAST, "sold", True)], "[1, True]"),
        (lambda price: [Timer(PAST, "sold", [price] if isinstance(price, int) else (price,))], "[[30]]"),
        (lambda price: [Timer(PAST, "sold", True), Timer(PAST, "sold", price - 29)], "[True, 1]"),
    ],
    ids=["data", "time", "several", "equal", "list-to-tuple", "equal-after-load"],
)
async def test_a_timer_does_not_fire_again_after_its_state_is_loaded(timers, expected, relay, redis_client):
    assert repr(await fire_live_and_loaded(relay, redis_client, timers)) == expected


async def test_a_timer_fires_although_its_reloaded_state_makes_timers_raise(relay, redis_client):
    rooms = relay.projection(
        "rooms",
        stream="room",
        state=float,
        apply=lambda *_: (1, None),
        timers=lambda count: [Timer(PAST, "end")] * count,
    )
    async with rooms:
        await rooms.publish("room:A", "open")
        assert (await fired(redis_client), rooms.errors) == ([], 0)


async def test_firing_a_timer_does_not_encode_the_others(relay, redis_client):
    reads = []

    @dataclasses.dataclass
    class Watched:
        player: str

        def __getattribute__(self, name):
            reads.append(name)
            return super().__getattribute__(name)

    await start_with(relay, Timer(PAST, "end"), Timer(FAR_FUTURE, "later", Watched("ann")))
    assert (await fired(redis_client), reads) == ([], [])


@pytest.mark.parametrize(("price", "copies"), [(30.5, []), (30, [30.0])])
async def test_firing_copies_only_a_state_that_loading_changes_and_never_restores_it(
    price, copies, relay, redis_client
):
    states = []
    restored = []

    def timers(state):
        states.append(state)
        return [Timer(PAST, "end")]

    rooms = relay.projection(
        "rooms", stream="room", state=float, apply=lambda *_: (price, None), timers=timers, restore=restored.append
    )
    async with rooms:
        await rooms.publish("room:A", "open")
        await fired(redis_client)
    assert [state for state in states if state is not price] == copies
    assert restored == []


async def test_a_timer_that_keeps_moving_does_not_hold_up_those_that_are_due():
    published = []

    async def publish(event, once):
        for _ in range(5):
            await asyncio.sleep(0)
        published.append(event.type)
        return f"{FAR_FUTURE}-0"

    timers = Timers("rooms", "room", publish, failed=None)
    timers.owner = True
    for turn in range(100):
        timers.set("A", (Timer(FAR_FUTURE + turn, "idle"), Timer(PAST, "end"), Timer(PAST + 1, "pay")))
        await asyncio.sleep(0)
    assert published[:2] == ["end", "pay"]

    timers.set("A", (Timer(PAST + 2, "withdrawn"),))
    await asyncio.sleep(0)
    timers.set("A", (Timer(PAST + 3, "last"),))
    await until(lambda: "last" in published)
    await timers.stop()
    assert "withdrawn" not in published
