"""A plain method that another thread calls either works, or changes nothing and names the remedy."""

import asyncio

import pytest

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.hub import Frames


def on_thread(work):
    """The loop waits meanwhile, so all calls of ``work`` are pending when it returns."""
    return call_on_thread(work, name="endpoint").result(MAX_WAIT)


@pytest.mark.parametrize("adapter", ["websockets", pytest.param("asgi", marks=pytest.mark.extended)])
async def test_calls_from_a_thread_run_on_the_loop_in_order(adapter, serve):
    loops = []
    server = await serve(adapter, unsubscribe=lambda member: loops.append(asyncio.get_running_loop()))
    ann, bob, eve = [await server.peer("A") for _ in range(3)]

    def endpoint():
        first, second, _ = server.hub.members("room:A")
        state = [1]
        server.hub.send("room:A", state)
        first.send(state)
        state.clear()
        first.unsubscribe("kicked")
        first.send("too late")
        second.client.disconnect(4500, "game over")
        assert second.client.closed
        server.hub.send("room:A", 2)

    on_thread(endpoint)
    await eve.has([1], 2)
    assert (await ann.push())["unsubscribe"]["reason"] == "kicked"
    assert await bob.closed() == 4500
    await ann.leave("A")
    assert (ann.data, bob.data) == ([[1], [1]], [[1]])
    assert set(loops) == {asyncio.get_running_loop()}


async def test_calls_from_a_thread_keep_their_order_with_its_call_soon_threadsafe(serve):
    server = await serve()
    peer = await server.peer("A")
    (member,) = server.hub.members("room:A")
    loop = asyncio.get_running_loop()

    def endpoint():
        loop.call_soon_threadsafe(server.hub.send, "room:A", 1)
        server.hub.send("room:A", 2)
        loop.call_soon_threadsafe(member.send, 3)
        member.client.disconnect(4500)

    on_thread(endpoint)
    assert await peer.closed() == 4500
    assert peer.data == [1, 2, 3]


async def test_one_sleep_runs_all_calls_that_a_finished_thread_has_queued(serve):
    server = await serve()
    ann, bob = [await server.peer("A") for _ in range(2)]
    first, second = server.hub.members("room:A")

    def endpoint():
        first.unsubscribe()
        for number in range(1000):
            second.send(number)

    on_thread(endpoint)
    await asyncio.sleep(0)
    server.hub.send("room:A", "game over")
    second.client.disconnect(4500)

    assert await bob.closed() == 4500
    await ann.leave("A")
    assert (ann.data, bob.data) == ([], [*range(1000), "game over"])


async def test_a_thread_may_write_to_a_client(serve):
    server = await serve()
    peer = await server.peer()
    (client,) = server.hub.clients

    def endpoint():
        client.write_in_turn("room:A", Frames((b'{"push":{"n":1}}',), False))
        client.acknowledge({"push": {"n": 2}})
        client.reply({"push": {"n": 3}})
        client.flush()

    on_thread(endpoint)
    assert [(await peer.push())["n"] for _ in range(3)] == [1, 2, 3]


async def test_too_many_pending_calls_are_refused_until_the_loop_runs(serve, monkeypatch):
    monkeypatch.setattr("zzol_relay.base.background.loop_calls._MAX_PENDING_CALLS", 3)
    server = await serve()
    peer = await server.peer("A")
    with pytest.raises(RuntimeError, match="3 calls from other threads"):
        on_thread(lambda: [server.hub.send("room:A", n) for n in range(4)])
    await peer.has(0, 1, 2)
    on_thread(lambda: server.hub.send("room:A", 4))
    await peer.has(0, 1, 2, 4)


async def test_methods_that_need_the_loop_change_nothing_and_name_the_remedy(serve):
    server = await serve()
    peer = await server.peer("A")
    with pytest.raises(RuntimeError, match="publish_sync"):
        on_thread(lambda: server.relay.publish_soon("room:A", "tap", 1))
    for method in (server.hub.clients[0].ping, server.hub.drain_on):
        with pytest.raises(RuntimeError, match="call it in an async def"):
            on_thread(method)
    server.relay.publish_soon("room:A", "tap", 2)
    await peer.has(2)
    assert peer.pings == 0


async def test_a_thread_may_create_what_the_loop_starts(serve):
    relay = (await serve()).relay
    hub = on_thread(lambda: relay.hub("room", tokens=None))
    subscription = on_thread(lambda: relay.subscribe("room", lambda stream, entries: None))
    guard = on_thread(lambda: relay.guard("email", "one"))
    async with hub, subscription, guard as first:
        assert first
        assert on_thread(lambda: hub.admission(None, "localhost")) is None
