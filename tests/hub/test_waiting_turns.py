"""Events that still wait for their turn are neither lost nor repeated when their client leaves and comes back."""

import pytest

from tests.support.hub import add
from tests.support.waiting import until
from zzol_relay.hub import Client


async def by_unsubscribing(server, peer):
    await peer.leave()


async def by_the_server(server, peer):
    await server.hub.unsubscribe("room:A", "ann")
    assert "unsubscribe" in await peer.push()


async def by_a_kick(server, peer):
    await server.hub.disconnect("ann")
    await peer.closed()


async def by_a_restart(server, peer):
    await server.hub.stop()
    await peer.closed()
    await server.hub.start()


@pytest.mark.extended
@pytest.mark.parametrize("adapter", ["websockets", "asgi"])
@pytest.mark.parametrize("leave", [by_unsubscribing, by_the_server, by_a_kick, by_a_restart])
async def test_a_client_gets_what_waits_before_it_leaves(serve, redis_client, monkeypatch, adapter, leave):
    server = await serve(adapter)
    peer = await server.peer("A")
    (client,) = server.hub.clients
    monkeypatch.setattr("zzol_relay.hub.rooms.room._MAX_IMMEDIATE_MEMBERS", 0)
    with monkeypatch.context() as its_turn_never_comes:
        its_turn_never_comes.setattr(Client, "_scheduled_flush", lambda self: 0)
        add(redis_client, "A", 1, 2)
        await until(lambda: client._queued_bytes)
        await leave(server, peer)
        await peer.has(1, 2)
    add(redis_client, "A", 3)
    again = await server.peer("A", like=peer)
    add(redis_client, "A", 4)
    await again.has(3, 4)
    assert peer.data == [1, 2]
