"""Callbacks and other threads can subscribe and disconnect users without waiting for themselves."""

import asyncio
import contextlib

import pytest

from tests.support.directives import Backend, player
from tests.support.waiting import MAX_WAIT, until
from zzol_relay.hub import Rules
from zzol_relay.hub.control import directives


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    # A call that waits for its time limit now fails its test.
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 2 * MAX_WAIT)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


async def test_callbacks_subscribe_clients_that_are_connecting(backend):
    both_are_connecting = asyncio.Barrier(2)

    async def subscribe(member):
        if member.channel.startswith("user:#"):
            await both_are_connecting.wait()
            for user in ("ann", "bob"):
                await served.hub.subscribe(f"room:of-{member.user}", user)
        return True

    served = await backend.serve(subscribe=subscribe, rules={"user": Rules(personal=True)})
    await asyncio.wait_for(asyncio.gather(player(served, "ann"), player(served, "bob")), MAX_WAIT)
    await until(lambda: [len(served.hub.members(f"room:of-{user}")) for user in ("ann", "bob")] == [2, 2])


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_a_disconnect_spares_the_connection_that_follows_it(backend, is_late, is_connected, monkeypatch):
    held = []
    receive = directives.Directives.received
    monkeypatch.setattr(directives.Directives, "received", lambda self, news: held.extend(news))
    if is_late:
        monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 0.01)
    served = await backend.serve()
    old = await player(served) if is_connected else None

    async def log_in():
        await served.hub.disconnect("ann")
        return await player(served)

    login = asyncio.create_task(log_in())
    await until(lambda: held)
    await asyncio.wait([login], timeout=None if is_late else 0.1)
    receive(served.hub._directives, held)
    new = await login
    assert not served.hub._directives._clients[new.id].closed
    if old is not None:
        assert await old.closed() == 3503


@pytest.mark.parametrize("call", ["disconnect", "block", "unsubscribe", "subscribe", "refresh", "unblock"])
async def test_a_call_from_another_loop_returns_once_it_has_had_its_effect(backend, call):
    served = await backend.serve()
    await player(served, channels=["room:A"])
    arguments = {"unsubscribe": ["room:A", "ann"], "subscribe": ["room:B", "ann"]}.get(call, ["ann"])

    def on_other_loop():
        asyncio.run(asyncio.wait_for(getattr(served.hub, call)(*arguments), MAX_WAIT), debug=True)

    await asyncio.to_thread(on_other_loop)
    members = [member for room in "AB" for member in served.hub.members(f"room:{room}") if not member.client.closed]
    assert len(members) == {"subscribe": 2, "refresh": 1, "unblock": 1}.get(call, 0)


async def test_a_call_from_another_loop_succeeds_if_the_hubs_loop_closes_meanwhile(backend, monkeypatch):
    served = await backend.serve()
    closed = asyncio.new_event_loop()
    closed.close()
    await player(served)
    with monkeypatch.context() as patch:
        patch.setattr(served.hub._directives, "_running_loop", lambda: closed)
        await served.hub.disconnect("ann")
    await until(lambda: not served.hub._directives._clients)


async def test_a_task_that_a_connect_does_not_await_waits_for_its_subscription(backend):
    tasks = []

    async def welcome():
        await served.hub.subscribe("room:A", "ann")
        return len(served.hub.members("room:A"))

    async def subscribe(member):
        if member.channel.startswith("user:#"):
            tasks.append(asyncio.create_task(welcome()))
            await until(lambda: served.hub._directives._queues)
            await asyncio.wait(tasks, timeout=0.05)
        return True

    served = await backend.serve(subscribe=subscribe, rules={"user": Rules(personal=True)})
    await player(served)
    assert await tasks[0] == 1


async def test_tasks_that_a_connect_awaits_delay_it_only_once(backend, monkeypatch):
    async def subscribe(member):
        if member.channel.startswith("user:#"):
            for room, limit in (("A", 1.0), ("B", 2 * MAX_WAIT)):
                monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", limit)
                await asyncio.gather(served.hub.subscribe(f"room:{room}", "ann"))
        return True

    served = await backend.serve(subscribe=subscribe, rules={"user": Rules(personal=True)})
    await asyncio.wait_for(player(served), MAX_WAIT)
    await until(lambda: served.hub.members("room:A") and served.hub.members("room:B"))
