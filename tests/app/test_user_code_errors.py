"""No error in the application's code ends the relay's task that has called it.

The matrix tries each fault in each kind of callback. A callback fails on its first call, and must work afterwards.
"""

import asyncio
import concurrent.futures
import contextvars
import functools
import inspect
import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from sqlalchemy import event as events
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.consumers import FAST, ORDERS, add_numbers, group_is_done
from tests.support.hub import add, serving
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import ConfigurationError, Stream
from zzol_relay.base.background.user_code import run_owned
from zzol_relay.base.telemetry import ConsumerFailed, HubSubscribed, LoopFailed
from zzol_relay.hub import Forward, Grant, Rules
from zzol_relay.hub.wire.codes import CloseCode
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.game.check import run_check
from zzol_relay.loadtest.game.room import Room, ScriptError
from zzol_relay.loadtest.game.script import Script
from zzol_relay.loadtest.game.shared import Shared
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.player_group import MAX_WAIT_FACTOR

# Faults


def read_cancelled_future():
    raise asyncio.CancelledError


def read_cancelled_thread_future():
    future = concurrent.futures.Future()
    future.cancel()
    future.result()


def exhaust_iterator():
    next(iter(()))


def time_out():
    raise TimeoutError


async def fail_in_task_group():
    async def child():
        raise ValueError("the child has failed")

    async with asyncio.TaskGroup() as group:
        group.create_task(child())


async def leak_cancellation():
    """Leave the task as a failing ``TaskGroup`` does before Python 3.13."""
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


async def leak_and_fail():
    await leak_cancellation()
    raise ValueError("after the leak")


async def leak_and_read_cancelled_future():
    await leak_cancellation()
    read_cancelled_future()


async def leak_and_hang():
    await leak_cancellation()
    await asyncio.Event().wait()


SYNC_FAULTS = [read_cancelled_future, read_cancelled_thread_future, exhaust_iterator, time_out]
ASYNC_FAULTS = [fail_in_task_group, leak_and_fail, leak_and_read_cancelled_future, leak_and_hang]


class Callback:
    """Causes the fault on its first call, and returns ``result`` on later calls."""

    def __init__(self, fault):
        self.fault = fault
        self.calls = 0
        self.result = None
        self.timeout = 0.5 if fault is leak_and_hang else 60.0

    def plain(self, *arguments):
        self.calls += 1
        return self.fault() if self.calls == 1 else self.result

    async def awaited(self, *arguments):
        assert not asyncio.current_task().cancelling()
        result = self.plain()
        return await result if asyncio.iscoroutine(result) else result


@pytest.fixture
async def app(sqlite_engine, make_relay, redis_client, monkeypatch, tmp_path):
    async with AsyncExitStack() as stack:
        async_engine = create_async_engine(sqlite_engine.url.set(drivername="sqlite+aiosqlite"))
        stack.push_async_callback(async_engine.dispose)

        def relay(is_async=False, **options):
            engine = async_engine if is_async else sqlite_engine
            made = make_relay(engine, [Stream(name="room", shards=2), ORDERS], start=False, **FAST | options)
            stack.push_async_exit(made)
            return made

        async def serve(callback, observers=(), **options):
            server = serving(relay(observers=observers), command_timeout=callback.timeout, **options)
            return await stack.enter_async_context(server)

        yield SimpleNamespace(relay=relay, serve=serve, redis=redis_client, patch=monkeypatch, folder=tmp_path)


# Consumers


async def consume(app, handler, **options):
    relay = app.relay(is_async=inspect.iscoroutinefunction(handler))
    relay.consumer("billing", stream="orders", **options)(handler)
    add_numbers(app.redis, "A", [1])
    async with relay:
        await until(lambda: group_is_done(app.redis))
        assert relay.health().live
    assert not relay.facts.of(LoopFailed)
    return relay


async def async_handler(app, callback):
    timeout = callback.timeout if callback.fault is leak_and_hang else None
    relay = await consume(app, callback.awaited, timeout=timeout)
    assert len(relay.facts.of(ConsumerFailed)) == callback.calls - 1 > 0


async def sync_handler(app, callback):
    await consume(app, callback.plain)
    assert callback.calls == 2


async def commit_listener(app, callback):
    async def handler(session, event):
        await leak_cancellation()
        events.listen(session.sync_session, "before_commit", callback.plain)

    await consume(app, handler)
    assert callback.calls == 2


async def upcast(app, callback):
    async def handler(session, event):
        pass

    await consume(app, handler, upcast=lambda event: callback.plain() or event)
    assert callback.calls >= 2


# The hub


async def command(name, app, callback, **options):
    served = await app.serve(callback, **options or {name: callback.awaited})
    peer = await served.peer("A")
    assert (await peer.ask(name, channel="room:A", data=1))["code"] == 100
    assert "code" not in await peer.ask(name, channel="room:A", data=1)


async def publish(app, callback):
    await command("publish", app, callback)


async def rpc(app, callback):
    await command("rpc", app, callback)


async def forward_allow(app, callback):
    callback.result = True
    await command("publish", app, callback, publish=Forward(allow=callback.plain))


async def join_twice(served):
    peer = await served.peer()
    assert (await peer.subscribe())["temporary"]
    assert "epoch" in await peer.subscribe_retrying()


async def subscribe(app, callback):
    callback.result = True
    await join_twice(await app.serve(callback, subscribe=callback.awaited))


async def snapshot(app, callback):
    await join_twice(await app.serve(callback, snapshot=callback.awaited))


async def snapshot_read(app, callback):
    served = await app.serve(callback, snapshot=lambda member: served.relay.snapshot(member.channel, callback.plain))
    await join_twice(served)


async def server_side_subscribe(app, callback):
    callback.result = True
    served = await app.serve(callback, subscribe=callback.awaited)
    await served.peer()
    await served.hub.subscribe("room:A", "ann")
    if callback.fault not in (time_out, leak_and_hang):
        await until(served.refused)
        await served.hub.subscribe("room:A", "ann")
    await until(served.how)


async def identify(app, callback):
    callback.result = Grant("ann")
    served = await app.serve(callback, handshake_timeout=10 * callback.timeout)
    app.patch.setattr(served.hub, "serve", functools.partial(served.hub.serve, identify=callback.awaited))
    answer = await (await served.open()).ask("connect")
    assert answer.get("temporary") or answer == {"closed": CloseCode.SERVER_ERROR}
    assert "client" in await (await served.open()).ask("connect")


async def send(app, callback):
    peer = await (await app.serve(callback, send=callback.plain)).peer()
    await peer.websocket.send('{"send":{"data":1}}\n{"send":{"data":2}}')
    await until(lambda: callback.calls == 2)


async def unsubscribe(app, callback):
    peer = await (await app.serve(callback, unsubscribe=callback.plain)).peer("A", "B")
    await peer.cut()
    await until(lambda: callback.calls == 2)


async def render(app, callback):
    callback.result = b"2"
    peer = await (await app.serve(callback, render=callback.plain)).peer("A")
    add(app.redis, "A", 1)
    assert (await peer.push())["unsubscribe"]["code"] == 2500
    peer.positions.clear()
    await peer.subscribe_retrying()
    add(app.redis, "A", 2)
    await peer.has(2)


async def presence_listener(app, callback):
    served = await app.serve(callback, rules={"room": Rules(presence=True)})
    served.hub.watch_presence(callback.plain)
    await served.peer("A")
    await until(lambda: callback.calls)
    await served.peer("A", user="bob")
    await until(lambda: callback.calls == 2)


async def observer(app, callback):
    served = await app.serve(callback, observers=[lambda event: type(event) is HubSubscribed and callback.plain()])
    await served.peer("A", "B")
    assert (callback.calls, served.refused()) == (2, [])


# Subscriptions and projections


async def listener(app, callback):
    async with app.relay().subscribe("room", callback.plain):
        add(app.redis, "A", 1)
        await until(lambda: callback.calls)
        add(app.redis, "A", 2)
        await until(lambda: callback.calls == 2)


def last_number(app, **functions):
    functions.setdefault("apply", lambda state, entry: (int(entry.data), None))
    return app.relay().projection("last", stream="room", state=int, **functions)


async def project(app, **functions):
    async with last_number(app, **functions) as projection:
        add(app.redis, "A", 1, 2)
        await until(lambda: projection.get("A") == 2)
        assert projection.errors == 1


async def apply(app, callback):
    callback.result = (2, None)
    await project(app, apply=callback.plain)


async def on_change(app, callback):
    await project(app, on_change=callback.plain)


async def timers(app, callback):
    callback.result = ()
    await project(app, timers=callback.plain)


async def in_use(app, callback):
    app.patch.setattr("zzol_relay.projections.shard._ROUND_SECONDS", 0.05)
    callback.result = True
    async with last_number(app, in_use=callback.plain) as projection:
        await projection.load("A")
        app.patch.setattr("zzol_relay.projections.shard._LINGER_SECONDS", 0.0)
        await until(lambda: callback.calls >= 2)


async def restore(app, callback):
    async with last_number(app) as projection:
        add(app.redis, "A", 1)
        add(app.redis, "B", 1)
        await until(lambda: len(projection) == 2)
    with pytest.raises(ConfigurationError):
        await last_number(app, restore=lambda state: callback.fault()).start()


# Players files


def players_file(app, text=""):
    path = app.folder / "players.py"
    path.write_text(f"async def join(player): ...\nasync def play(player): ...\n{text}")
    app.patch.syspath_prepend(app.folder)
    return Script(path)


@asynccontextmanager
async def room_of_one(app, callback):
    script = players_file(app)
    script.join = script.play = callback.awaited
    load = {"rooms": 1, "players": 1, "publishers": 1, "rate": 50, "size": 1, "seconds": 1, "drops": 0}
    # These players never connect.
    plan = LoadPlan(targets=("ws://127.0.0.1/ws",), patience=callback.timeout / MAX_WAIT_FACTOR, **load)
    room = Room(plan, Shared(plan.patience, Mock(), load_has_begun=True), script, 0)
    try:
        yield room
    finally:
        await room.devices[0].close()


async def join(app, callback):
    async with room_of_one(app, callback) as room:
        with pytest.raises(PlanError, match="could not join"):
            await room.join()


async def play(app, callback):
    async with room_of_one(app, callback) as room:
        may_finish = asyncio.Event()
        playing = asyncio.create_task(room.play(time.monotonic(), may_finish))
        await until(lambda: playing.done() or callback.calls >= 2)
        may_finish.set()
        if callback.fault is time_out:
            await playing
        else:
            with pytest.raises(ExceptionGroup) as raised:
                await playing
            assert raised.group_contains(ScriptError)


async def async_check(app, callback):
    assert (await run_check(players_file(app), callback.awaited, callback.timeout)).error


async def sync_check(app, callback):
    assert "Error" in (await run_check(players_file(app), callback.plain, callback.timeout)).error


AWAITED = [async_handler, publish, rpc, subscribe, snapshot, server_side_subscribe, identify, join, play, async_check]
PLAIN = [sync_handler, commit_listener, upcast, forward_allow, snapshot_read, send, unsubscribe, render]
PLAIN += [presence_listener, observer, listener, apply, on_change, timers, in_use, restore, sync_check]
MATRIX = [(place, fault) for place in AWAITED + PLAIN for fault in SYNC_FAULTS]
MATRIX += [(place, fault) for place in AWAITED for fault in ASYNC_FAULTS]


@pytest.mark.extended
@pytest.mark.parametrize(("place", "fault"), MATRIX)
async def test_a_fault_in_a_callback_costs_only_that_call(app, place, fault):
    await place(app, Callback(fault))


async def test_a_handler_that_catches_the_error_of_its_task_group_leaves_the_worker_clean(app):
    tenant = contextvars.ContextVar("tenant")
    at_commit = []

    def before_commit(session):
        at_commit.append((tenant.get(), asyncio.current_task().cancelling()))

    async def handler(session, event):
        tenant.set("acme")
        events.listen(session.sync_session, "before_commit", before_commit)
        with suppress(ExceptionGroup):
            await fail_in_task_group()
        await leak_cancellation()

    await consume(app, handler)
    assert at_commit == [("acme", 0)]


async def test_a_server_side_subscribe_backs_off_after_a_timeout_error_of_its_callback(app, caplog):
    callback = Callback(time_out)
    await server_side_subscribe(app, callback)
    assert "could not be subscribed in time" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("reaction", ["propagates", "swallows", "replaces"])
def test_leaving_asyncio_run_without_stop_ends_a_running_handler(reaction, sqlite_engine, cli_env, redis_client):
    program = """
import asyncio, contextlib, os, sys
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine
from zzol_relay import Relay, Stream

url = os.environ["ZZOL_DATABASE_URL"].replace("sqlite", "sqlite+aiosqlite", 1)
engine = create_async_engine(url, poolclass=NullPool)
relay = Relay(engine, [Stream(name="orders", groups=True)], worker=False)
has_begun = asyncio.Event()

@relay.consumer("billing", stream="orders")
async def handler(session, event):
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    has_begun.set()
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        if sys.argv[1] == "propagates":
            raise
        if sys.argv[1] == "replaces":
            raise ValueError from None

async def main():
    await relay.__aenter__()
    await has_begun.wait()

asyncio.run(main())
print("left")
"""
    add_numbers(redis_client, "A", [1])
    arguments = [sys.executable, "-c", program, reaction]
    done = subprocess.run(arguments, env=os.environ | cli_env, capture_output=True, text=True, timeout=MAX_WAIT)
    assert done.stdout == "left\n", done.stderr
    assert "ended unexpectedly" not in done.stderr


@pytest.mark.parametrize(
    ("base", "read"),
    [("pydantic.BaseModel", "Hand.model_validate(data)"), ("msgspec.Struct", "msgspec.convert(data, Hand)")],
)
async def test_models_in_a_players_file_may_have_forward_references(app, base, read):
    text = f"""
import msgspec, pydantic
class Hand({base}):
    top: "Card"
class Card({base}):
    rank: int
def check():
    data = {{"top": {{"rank": 7}}}}
    return {read}.top.rank
"""
    assert players_file(app, text).read_check()() == 7


async def test_a_shutdown_that_cancels_and_awaits_one_task_at_a_time_does_not_hang(app):
    tasks = []

    async def handler(session, event):
        tasks.append(asyncio.current_task())
        if len(tasks) == 1:
            await asyncio.Event().wait()

    relay = app.relay(is_async=True)
    relay.consumer("billing", stream="orders")(handler)
    add_numbers(app.redis, "A", [1])
    async with relay:
        await until(lambda: tasks)
        tasks[0].cancel()
        await until(tasks[0].done)


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, SystemExit])
def test_an_interruption_in_a_callback_does_not_also_interrupt_the_shutdown(interruption):
    async def callback():
        raise interruption

    interruptions = 0
    with closing(asyncio.new_event_loop()) as loop:
        owner = loop.create_task(run_owned(callback))
        while not owner.done():
            loop.stop()  # Makes run_forever() return after one iteration.
            try:
                loop.run_forever()
            except interruption:
                interruptions += 1
    assert interruptions == 1
