"""Every public object that holds an identity, a connection, a task or an event loop, in every place it may end up.

Each combination either works or fails with a clear error.
"""

import asyncio
import ctypes
import gc
import os
import signal
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import product

import pytest
from sqlalchemy.orm import Session
from websockets.asyncio.server import serve

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import TOKENS, Served
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import ConfigurationError, Event
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.base.events.event_defaults import complete, id_and_time
from zzol_relay.telemetry import LoopFailed

pytestmark = [
    pytest.mark.usefixtures("relay_tables"),
    ON_ONE_DATABASE,
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
    # A loop that has ended can't close its sockets.
    pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
]

KEYS = "ABCDEFGH"
"""Enough channels to reach each of four shards."""


@pytest.fixture
def relay(engine, make_relay):
    yield make_relay(engine, start=False, worker=False)
    gc.collect()


# Each of these functions creates an object, and returns a context manager that uses it and checks the result.


def recording(relay):
    @asynccontextmanager
    async def use():
        with Session(process_of(relay).engine) as session, session.begin():
            assert relay.record(session, "room:A", "t").event_id
        yield

    return use


def blocking_publisher(relay):
    @asynccontextmanager
    async def use():
        assert relay.publish_sync("room:A", "t")
        yield

    return use


def publisher(relay):
    @asynccontextmanager
    async def use():
        assert await relay.publish("room:A", "t")
        yield

    return use


def guard(relay):
    @asynccontextmanager
    async def use():
        event_id = uuid.uuid4()
        for is_first in (True, False):
            async with relay.guard("mail", event_id) as first:
                assert first is is_first
        yield

    return use


def requests(relay):
    def answer(stream, entries):
        for entry in entries:
            if entry.type == "question":
                relay.publish_sync(entry.reply("answer"))

    @asynccontextmanager
    async def use():
        async with relay.subscribe("room", answer):
            assert (await relay.request(Event("room:A", "question"), timeout=MAX_WAIT)).type == "answer"
            yield

    return use


def subscription(relay):
    heard = []
    kept = relay.subscribe("room", lambda stream, entries: heard.extend(entry.data for entry in entries))

    @asynccontextmanager
    async def use():
        async with kept:
            sent = {f'"{each}"'.encode() for each in publish_everywhere(relay)}
            await until(lambda: sent <= set(heard))
            yield

    return use


def projection(relay):
    kept = relay.projection("last", stream="room", state=str, apply=lambda state, entry: (entry.data.decode(), True))

    @asynccontextmanager
    async def use():
        async with kept:
            for key in KEYS:
                assert (await kept.publish(f"room:{key}", "t", 1, timeout=MAX_WAIT)).state == "1"
            sent = {f'"{each}"' for each in publish_everywhere(relay)}
            await until(lambda: sent <= set(kept.values()))
            yield

    return use


def hub(relay):
    kept = relay.hub("room", tokens=TOKENS)

    @asynccontextmanager
    async def use():
        async with kept, serve(kept.websocket_handler, "127.0.0.1", 0) as server:
            peer = await Served(relay, kept, server.sockets[0].getsockname()[1]).peer(*KEYS)
            sent = publish_everywhere(relay)
            await until(lambda: sent <= set(peer.data))
            await peer.cut()
            yield

    return use


def publish_everywhere(relay):
    """Publish a unique value in each channel, and return the values."""
    values = {key: uuid.uuid4().hex for key in KEYS}
    for key, value in values.items():
        relay.publish_sync(f"room:{key}", "t", value)
    return set(values.values())


def run(use, meanwhile=lambda: None):
    """Use an object on a new event loop. Call ``meanwhile`` in another thread while the object is in use."""

    async def main():
        async with use():
            with ThreadPoolExecutor(1) as thread:
                await asyncio.wrap_future(thread.submit(meanwhile))

    asyncio.run(main())


def in_child(work, fork=os.fork):
    """Run ``work`` in a forked process, and return the text of its result. Its exceptions fail the test."""
    read, write = os.pipe()
    pid = fork()
    if pid == 0:
        code = 1
        try:
            signal.alarm(2 * int(MAX_WAIT))
            os.write(write, str(work()).encode())
            code = 0
        except BaseException:
            os.write(write, traceback.format_exc().encode())
        finally:
            os._exit(code)
    os.close(write)
    with open(read) as pipe:
        output = pipe.read()
    assert os.waitpid(pid, 0)[1] == 0, output
    return output


def fork_without_hooks():
    """Fork as uWSGI does."""
    return ctypes.PyDLL(None).fork()


def check_in_child(relay, use, fork=os.fork, shards=1):
    def work():
        process_of(relay).engine.dispose(close=False)
        with relay:
            wait_until(lambda: relay.streams["room"].shards == shards)
            run(use)
        assert not relay.facts.of(LoopFailed)

    in_child(work, fork)


# The places


def after_a_fork(relay, use):
    """The deployment has more shards than the parent knows of."""
    in_child(lambda: reshard_to_four(relay))
    check_in_child(relay, use, shards=4)


def used_before_and_after_a_fork(relay, use):
    run(use)
    check_in_child(relay, use)
    run(use)


def after_a_fork_without_hooks(relay, use):
    check_in_child(relay, use, fork_without_hooks)


def forked_while_in_use(relay, use):
    run(use, lambda: check_in_child(relay, use))


def on_a_second_loop(relay, use):
    run(use)
    run(use)


def on_two_loops_at_once(relay, use):
    run(use, lambda: run(use))


def reshard_to_four(relay):
    process_of(relay).engine.dispose(close=False)
    relay.run_once()
    assert relay.reshard("room", 4)


OBJECTS = [recording, blocking_publisher, publisher, guard, requests, subscription, projection, hub]
PLACES = [
    after_a_fork,
    used_before_and_after_a_fork,
    after_a_fork_without_hooks,
    forked_while_in_use,
    on_a_second_loop,
    on_two_loops_at_once,
]
CORE = {
    (hub, after_a_fork),
    (projection, after_a_fork),
    (subscription, forked_while_in_use),
    (requests, on_a_second_loop),
    (guard, on_two_loops_at_once),
}
ONLY_LOGGED = {(projection, forked_while_in_use), (hub, forked_while_in_use)}
"""These can't deliver events, and have a test of their own."""
PAIRS = [pair for pair in product(OBJECTS, PLACES) if pair not in ONLY_LOGGED]
ERRORS = {
    (publisher, on_two_loops_at_once): "another event loop",
    (requests, on_two_loops_at_once): "another event loop",
    (projection, on_two_loops_at_once): "another event loop",
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("create", "place"),
    [pytest.param(*pair, marks=() if pair in CORE else pytest.mark.extended) for pair in PAIRS],
)
def test_an_object_works_or_fails_clearly(create, place, relay, caplog):
    use = create(relay)
    if error := ERRORS.get((create, place)):
        with pytest.raises(ConfigurationError, match=error):
            place(relay, use)
    else:
        place(relay, use)
    assert not relay.facts.of(LoopFailed)
    if (create, place) == (hub, on_two_loops_at_once):
        assert "already runs on another event loop" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["hub", "projection"])
def test_starting_what_ran_at_the_fork_logs_an_error(kind, relay, caplog):
    if kind == "hub":
        reader = relay.hub("room", tokens=None)
    else:
        reader = relay.projection("count", stream="room", state=int, apply=lambda state, entry: (1, None))

    def start_again():
        asyncio.run(reader.start())
        return caplog.text

    async def main():
        async with reader:
            return await asyncio.to_thread(in_child, start_again)

    assert "was running when the process forked" in asyncio.run(main())


@pytest.mark.extended
@pytest.mark.parametrize("starts_another", [False, True])
def test_a_daemon_keeps_reading_on_the_loop_that_it_inherited(relay, starts_another):
    def start_and_detach():
        heard = []
        loop = asyncio.SelectorEventLoop()
        loop.run_until_complete(relay.subscribe("room", lambda stream, entries: heard.extend(entries)).start())
        another = relay.subscribe("room", lambda stream, entries: None)

        def resume():
            if starts_another:
                loop.run_until_complete(another.start())
            relay.publish_sync("room:A", "t")
            loop.run_until_complete(until(lambda: heard))

        in_child(resume)

    in_child(start_and_detach)


def test_a_hub_waits_for_its_heartbeat_on_a_second_loop(relay):
    kept = relay.hub("room", tokens=None)

    async def main():
        async with kept:
            # An asyncio.Event binds to the first loop that waits for it.
            await wait_for_event(kept._presence._wake, 0.001)
            await wait_for_event(kept._visits._wake, 0.001)

    asyncio.run(main())
    asyncio.run(main())


@pytest.mark.parametrize("fork", [os.fork, fork_without_hooks])
def test_a_child_does_not_repeat_event_ids(fork):
    def random_parts():
        ids = [id_and_time()[0], str(complete(Event("room", "t")).event_id)]
        return " ".join(each[-12:] for each in ids)

    random_parts()
    found = f"{in_child(random_parts, fork)} {in_child(random_parts, fork)} {random_parts()}"
    assert len(set(found.split())) == 6


def test_preloaded_projections_do_not_share_a_lease(relay):
    store = relay.projection("last", stream="room", state=str, apply=print)._store
    (shard,) = process_of(relay).streams.keys_of("room")

    def take_lease():
        is_owner, *_ = asyncio.run(store.lease(shard, 60, used=True))
        return is_owner

    assert [in_child(take_lease) for _ in range(2)] == ["True", "False"]


@pytest.mark.parametrize("fork", [os.fork, pytest.param(fork_without_hooks, marks=pytest.mark.extended)])
def test_a_preloaded_hub_belongs_to_the_relay_of_the_child(fork, relay):
    kept = relay.hub("room", tokens=None)

    async def main():
        async with relay:
            await kept.start()
            assert kept._presence._report().name == relay.name
            await until(lambda: relay.health().ready)
            await kept.drain()
            assert "the server is stopping" in relay.health().reasons
        assert not kept._running

    in_child(lambda: asyncio.run(main()), fork)


def test_objects_left_running_on_a_closed_loop(relay, caplog):
    heard = []
    kept = relay.subscribe("room", lambda stream, entries: heard.extend(entries))
    others = [relay.hub("room", tokens=None), relay.projection("last", stream="room", state=str, apply=print)]

    async def start():
        for each in (kept, *others):
            await each.start()

    async def start_again():
        await start()
        relay.publish_sync("room:A", "t")
        await until(lambda: heard)
        await kept.stop()

    asyncio.run(start())
    asyncio.run(start_again())
    assert caplog.text.count("was left running on an event loop that has closed") == 2


def test_reading_a_stream_on_two_loops_logs_a_warning(relay, caplog):
    run(lambda: relay.subscribe("room", print), lambda: run(lambda: relay.subscribe("room", print)))
    assert "already reads the stream on another event loop" in caplog.text
