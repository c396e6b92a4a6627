"""``run_consumers``: it returns when the consumers are done, and never hides a failure."""

import asyncio
import functools
from datetime import timedelta
from unittest import mock

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from zzol_relay import ConfigurationError, DeadLetterFilter, Stream
from zzol_relay.testing import run_consumers

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

STREAMS = [Stream(name="room", shards=2, groups=True), Stream(name="mail", groups=True)]
TIMEOUT = 50


@pytest.fixture(autouse=True)
def _table(engine):
    execute(engine, "CREATE TABLE seen (id INT AUTO_INCREMENT PRIMARY KEY, type VARCHAR(20))")


@pytest.fixture
def relay(engine, make_relay):
    return make_relay(engine, STREAMS, start=False, retry_delay=600, retry_delay_max=600, max_attempts=3)


def save(session, event):
    session.execute(text("INSERT INTO seen (type) VALUES (:type)"), {"type": event.type})


def seen(engine):
    return column(engine, "SELECT type FROM seen ORDER BY id")


def record(relay, engine, type):
    with relay.begin(engine) as connection:
        relay.record(connection, "room:A", type)


@pytest.mark.extended
@pytest.mark.parametrize("started", [False, True], ids=["not started", "started"])
def test_run_consumers_follows_a_chain_of_consumers_again_and_again(relay, engine, started):
    relay.consumer("mails", stream="mail")(save)
    relay.consumer("rooms", stream="room")(lambda session, event: relay.record(session, "mail:ann", event.type))
    if started:
        relay.start()
    record(relay, engine, "recorded")
    asyncio.run(run_consumers(relay, timeout=TIMEOUT))
    assert seen(engine) == ["recorded"]
    relay.publish_sync("room:B", "direct")
    asyncio.run(run_consumers(relay, timeout=TIMEOUT))
    assert seen(engine) == ["recorded", "direct"]


def test_later_polls_publish_a_handlers_due_timer_without_a_full_run_each(relay, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.testing.consuming._FULL_RUN_INTERVAL_SECONDS", TIMEOUT)
    relay.consumer("mails", stream="mail")(save)
    relay.consumer("rooms", stream="room")(
        lambda session, event: relay.record(session, "mail:ann", "due", at=timedelta(0))
    )
    record(relay, engine, "recorded")
    with mock.patch.object(relay, "run_once", wraps=relay.run_once) as run_once:
        asyncio.run(run_consumers(relay, timeout=TIMEOUT))
    assert seen(engine) == ["due"]
    assert run_once.call_count == 3


@pytest.mark.extended
def test_events_that_redis_loses_meanwhile_are_handled_too(engine, make_relay, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.testing.consuming._FULL_RUN_INTERVAL_SECONDS", TIMEOUT)
    relay = make_relay(engine, STREAMS, start=False, consumer_capacity=2, consumer_channel_capacity=2)
    types = [f"number{number}" for number in range(8)]

    @relay.consumer("rooms", stream="room")
    def lose_the_rest(session, event):
        save(session, event)
        if event.type == types[0]:
            redis_client.flushall()

    for each in types:
        record(relay, engine, each)
    asyncio.run(run_consumers(relay, timeout=TIMEOUT))
    assert seen(engine) == types


async def test_an_async_consumer_that_begins_at_the_end(engine, make_relay):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_relay(async_engine, STREAMS, start=False)

    @relay.consumer("rooms", stream="room", start="end")
    async def handle(session, event):
        await session.run_sync(save, event)

    record(relay, engine, "created")
    await run_consumers(relay, timeout=TIMEOUT)
    await async_engine.dispose()
    assert seen(engine) == ["created"]


@pytest.mark.extended
async def test_each_call_tries_a_failed_event_once_more_and_handles_replays(relay, engine):
    is_broken = True

    @relay.consumer("rooms", stream="room")
    def handle(session, event):
        if is_broken:
            raise KeyError("winner")
        save(session, event)

    record(relay, engine, "created")
    for _ in range(3):
        with pytest.raises(AssertionError, match=r"(?s)consumer 'rooms' has failed: .*winner"):
            await run_consumers(relay, timeout=TIMEOUT)
    assert relay.consumer_dead_letters.replay(DeadLetterFilter()) == 1
    with pytest.raises(AssertionError, match=r"(?s)consumer 'rooms' has failed: .*winner"):
        await run_consumers(relay, timeout=TIMEOUT)
    is_broken = False
    assert relay.consumer_dead_letters.replay(DeadLetterFilter()) == 1
    await run_consumers(relay, timeout=TIMEOUT)
    assert seen(engine) == ["created"]


def yielding(session, event):
    yield save(session, event)


async def async_yielding(session, event):
    yield save(session, event)


@functools.wraps(yielding)
def decorated(session, event):
    return yielding(session, event)


@functools.wraps(async_yielding)
async def async_decorated(session, event):
    return async_yielding(session, event)


class Yielding:
    def __call__(self, session, event):
        yield save(session, event)


@pytest.mark.extended
@pytest.mark.parametrize(
    "handler",
    [yielding, async_yielding, decorated, functools.partial(decorated), Yielding(), lambda *both: yielding(*both)],
    ids=["plain", "async", "decorated", "partial", "object", "lambda"],
)
async def test_a_handler_that_yields_fails_and_its_event_is_kept(handler, relay, engine, make_relay):
    relay.consumer("rooms", stream="room")(handler)
    record(relay, engine, "created")
    with pytest.raises(AssertionError, match="must not yield"):
        await run_consumers(relay, timeout=TIMEOUT)
    corrected = make_relay(engine, STREAMS, start=False)
    corrected.consumer("rooms", stream="room")(save)
    await run_consumers(corrected, timeout=TIMEOUT)
    assert seen(engine) == ["created"]


@pytest.mark.extended
async def test_a_handler_that_yields_fails_behind_an_async_decorator(engine, make_relay):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
    relay = make_relay(async_engine, STREAMS, start=False)
    relay.consumer("rooms", stream="room")(async_decorated)
    record(relay, engine, "created")
    with pytest.raises(AssertionError, match="must not yield"):
        await run_consumers(relay, timeout=TIMEOUT)
    await async_engine.dispose()


@pytest.mark.extended
async def test_run_consumers_says_why_the_consumers_are_not_done(relay, engine):
    relay.consumer("rooms", stream="room")(save)
    await run_consumers(relay, timeout=TIMEOUT)
    relay.pauses.pause("consumer", "rooms", reason="a test")
    record(relay, engine, "created")
    with pytest.raises(AssertionError, match=r"consumer 'rooms' has not handled all events.*paused"):
        await run_consumers(relay, timeout=0.1)


async def test_a_relay_without_consumers_is_a_mistake(relay):
    with pytest.raises(ConfigurationError, match="no consumers"):
        await run_consumers(relay)
