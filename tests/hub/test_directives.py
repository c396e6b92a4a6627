"""Directives reach the right users, hold, and survive bad neighbours."""

import contextlib
import json
import time
import uuid

import pytest

from tests.support.directives import Backend, player
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay.hub.control import directives
from zzol_relay.hub.redis.announcements import Directive

NEWS = "zzol:{hubs}:news"


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 30)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


@pytest.mark.extended
@pytest.mark.parametrize("blocked_in", ["log:A", None])
async def test_a_block_ends_an_ordered_subscription(backend, blocked_in):
    served = await backend.serve()
    guest = await player(served, "guest")
    for channel in ("log:A", "log:B"):
        await served.hub.subscribe(channel, "guest")
        await guest.push()
    await guest.cut()
    await served.hub.block("guest", blocked_in, until=time.time() + 0.5)
    backend.record("log:A", "secret")
    await until(lambda: not served.hub._registry.blocks.get("guest", blocked_in or ""))
    for hub in (served, await backend.serve()):
        back = await player(hub, "guest", like=guest)
        assert (list(back.subs), back.data) == (["log:B"] if blocked_in else [], [])
    await served.hub.subscribe("log:A", "guest")
    assert "log:A" in (await player(served, "guest", like=guest)).subs


async def test_a_block_ends_a_stored_subscription_even_if_the_hub_only_stores_the_block(backend, redis_client):
    """It dies in the middle of the call, or is of an earlier release."""
    served = await backend.serve()
    guest = await player(served, "guest")
    await served.hub.subscribe("log:A", "guest")
    await guest.push()
    await guest.cut()
    blocks = served.hub._registry.blocks
    await blocks.put(Directive("block", user="guest", channel="log:A"), b"1", time.time() + 60)
    await served.hub.unblock("guest", "log:A")
    assert (await player(served, "guest", like=guest)).subs == {}
    await until(lambda: redis_client.hget("zzol:{hubs}:subscriptions", '["guest","log:A"]').endswith("\t"))
    assert (await player(await backend.serve(), "guest", like=guest)).subs == {}


@pytest.mark.extended
async def test_a_guest_that_is_removed_by_its_client_id_cannot_name_the_channel_again(backend):
    served = await backend.serve()
    guest = await player(served, "guest")
    await served.hub.subscribe("log:A", "guest")
    await guest.push()
    positions = dict(guest.positions)
    await served.hub.unsubscribe("log:A", client=guest.id)
    await guest.push()
    guest.positions = positions
    await until(lambda: not served.hub._registry.subscriptions.get("guest", "log:A"))
    assert (await player(served, "guest", like=guest)).subs == {}


@pytest.mark.extended
async def test_a_directive_that_waits_for_a_full_room_ends_at_its_time(backend, monkeypatch):
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 0)
    served = await backend.serve(room_connections=1, command_timeout=SHORT)
    owner = await player(served, channels=["log:A"])
    guest = await player(served, "guest")
    ends = time.time() + 1
    await served.hub.subscribe("log:A", "guest", until=ends)
    await until(lambda: time.time() > ends)
    backend.record("log:A", "secret")
    await owner.cut()
    await until(lambda: not served.hub._directives._queues)
    assert "guest" not in [member.user for member in served.hub.members("log:A")]
    assert guest.got == {}


@pytest.mark.extended
@pytest.mark.parametrize("user", [42, 0, uuid.UUID(int=7), "x" * 513, "x" * 5000], ids=lambda user: str(user)[:9])
async def test_every_user_that_can_connect_can_be_named(backend, user):
    served = await backend.serve()
    hub = served.hub
    first = await player(served, str(user))
    await hub.disconnect(user)
    await until(lambda: not hub.clients)
    assert await first.closed() == 3503
    second = await player(served, str(user))
    await hub.subscribe("room:A", user)
    await hub.refresh(user)
    await hub.unsubscribe("room:A", user)
    assert ["subscribe" in await second.push(), "unsubscribe" in await second.push()] == [True, True]
    assert hub.clients[0].grant.expires == float("inf")
    await hub.block(user)
    assert (await second.closed(), (await player(served, str(user))).reply) == (3503, {"closed": 3503})
    await hub.unblock(user)
    assert (await player(served, str(user))).id


async def test_an_directive_that_no_hub_could_read_is_refused(backend, redis_client):
    hub = (await backend.serve()).hub
    for call in (
        lambda: hub.disconnect(True),
        lambda: hub.disconnect(4.2),
        lambda: hub.disconnect(["ann"]),
        lambda: hub.disconnect(b"ann"),
        lambda: hub.disconnect(client=7),
        lambda: hub.disconnect("ann", keep=[7]),
        lambda: hub.subscribe("room:A", "ann", since=("5", "")),
        lambda: hub.subscribe("room:A", "ann", since=(-1, "")),
        lambda: hub.subscribe("room:A", "ann", since=(5, 7)),
    ):
        with pytest.raises(ValueError, match="must be"):
            await call()
    assert not redis_client.exists(NEWS)


async def test_a_bad_entry_costs_no_other(backend, redis_client, caplog):
    served = await backend.serve(presence=True)
    peers = [await player(served, user) for user in ("42", "ann", "bob")]

    def disconnect(user):
        """As a hub of release 1.11 writes it."""
        return {"disconnect": json.dumps({"user": user, "client": None, "code": 4500, "reason": "", "id": "5f0c1e9a"})}

    with redis_client.pipeline() as at_once:
        for fields in (
            disconnect("42"),
            disconnect(None),
            {"order": "{secret"},
            {"order": '{"action":"block"}', "table": "blocks"},
            {"order": '{"action":"x"}', "table": "blocks", "record": "?", "before": "", "mark": ""},
            disconnect("ann"),
            {"join": "[" * 100_000},
            {"leave": '{"client":"a-1","user":"eve"}'},
            disconnect("bob"),
        ):
            at_once.xadd(NEWS, fields)
        at_once.execute()
    await until(lambda: not served.hub.clients)
    assert [await peer.closed() for peer in peers] == [4500] * 3
    assert "could not be read" in caplog.text
    assert "secret" not in caplog.text


async def test_a_bad_record_costs_no_block(backend, redis_client):
    first = await backend.serve()
    await first.hub.block("ann")
    await first.hub.stop()
    redis_client.zadd("zzol:{hubs}:blocks:ends", {"0 bad": 0})
    assert (await player(await backend.serve())).reply == {"closed": 3503}


async def test_a_bad_member_hides_no_other(backend, redis_client):
    here, there = await backend.serve(), await backend.serve()
    await player(there, channels=["log:A"])
    await until(lambda: redis_client.keys("*:channel:log:A"))
    redis_client.hset(redis_client.keys("*:channel:log:A")[0], "bad", '{"client":"bad","user":42}')
    assert [each.user for each in await here.hub.presence("log:A")] == ["ann"]
