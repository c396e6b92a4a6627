"""A hub whose heartbeat has expired reads its directives before it delivers anything."""

import asyncio
import contextlib
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.directives import Backend, player
from tests.support.hub import serving
from tests.support.waiting import until
from zzol_relay.hub import Rules, stalls
from zzol_relay.hub.redis import member_table
from zzol_relay.hub.rooms.stream_room import StreamRoom

pytestmark = pytest.mark.extended

HUBS = "zzol:{hubs}"
CHANNELS = ["room:A", "log:A"]


@pytest.fixture
async def backend(sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(member_table, "LIFETIME_SECONDS", 1.5)
    async with contextlib.AsyncExitStack() as exits:
        yield Backend(sqlite_engine, make_relay, serve, exits)


@pytest.mark.regular
async def test_users_that_were_removed_during_a_stall_get_no_later_event(backend):
    served = await backend.serve(kick_wait=30)
    a, b, c, d, stays = [await player(served, user, channels=CHANNELS) for user in "abcde"]

    async def on_another_server():
        caller = backend.relay.hub("room", "log", tokens=None)
        await asyncio.gather(
            caller.disconnect("a"), caller.block("b"), caller.unsubscribe("room:A", "c"), caller.block("d", "log:A")
        )
        caller._registry.close()
        for channel in CHANNELS:
            backend.record(channel, "after")

    with ThreadPoolExecutor() as thread:
        # This stalls the hub's event loop until the calls have given the hub up.
        thread.submit(asyncio.run, on_another_server()).result()
    await stays.has("after", "after")
    assert [await a.closed(), await b.closed()] == [3503, 3503]
    for peer in (c, d):
        assert "unsubscribe" in await peer.push()
        await until(lambda peer=peer: peer.data)
    assert [a.got, b.got, c.got, d.got] == [{}, {}, {"log:A": ["after"]}, {"room:A": ["after"]}]


@pytest.mark.regular
async def test_a_user_that_was_removed_during_a_stall_does_not_learn_who_has_joined(backend):
    served = await backend.serve(kick_wait=30, rules={"room": Rules(presence=True, joins="always")})
    commands = ("presence", "presence_stats")
    askers = [await player(served, "eve", channels=["room:A"]) for _ in commands]
    eve, stays = [await player(served, user, channels=["room:A"]) for user in ("eve", "ann")]

    def saw_bob(peer):
        return any(each["join"]["info"]["user"] == "bob" for each in peer.pushes if "join" in each)

    async def on_another_server():
        async with serving(backend.relay, kick_wait=30, presence=True) as other:
            # Let the stalled hub's pending read end, so that its next one returns the removal together with the join.
            await asyncio.sleep(0.3)
            await other.hub.unsubscribe("room:A", "eve")
            watcher = await other.peer(user="cat")
            await watcher.subscribe(join_leave=True)
            await other.peer("A", user="bob")
            await until(lambda: saw_bob(watcher))

    replies = [
        asyncio.create_task(peer.ask(each, channel="room:A")) for peer, each in zip(askers, commands, strict=True)
    ]
    # Send the commands, but don't let the hub read them yet.
    await asyncio.sleep(0)
    with ThreadPoolExecutor() as thread:
        thread.submit(asyncio.run, on_another_server()).result()
    await until(lambda: saw_bob(stays) and any("unsubscribe" in each for each in eve.pushes))
    assert ([(await each).get("code") for each in replies], saw_bob(eve)) == ([103, 103], False)


async def test_a_client_that_was_connecting_during_the_stall_gets_no_later_event(backend):
    async def on_another_server():
        caller = backend.relay.hub("room", "log", tokens=None)
        await caller.block("eve", "room:A")
        caller._registry.close()
        backend.record("room:A", "after")

    async def stall_after_the_first_channel(member):
        if member.user == "eve" and member.channel == "log:A" and not stays.data:
            await until(lambda: member.client.members)
            with ThreadPoolExecutor() as thread:
                thread.submit(asyncio.run, on_another_server()).result()
            await stays.has("after")
        return True

    served = await backend.serve(kick_wait=30, subscribe=stall_after_the_first_channel)
    stays = await player(served, channels=["room:A"])
    eve = await player(served, "eve", channels=CHANNELS)
    await until(lambda: eve.pushes or "closed" in eve.reply)
    assert (eve.reply.get("closed"), eve.data) == (3010, [])
    await stays.has("after")
    assert list((await player(served, "eve", channels=CHANNELS)).subs) == ["log:A"]


@pytest.mark.regular
async def test_inputs_that_were_sent_during_a_stall_wait_for_its_removals(backend):
    inputs = []
    served = await backend.serve(
        kick_wait=30,
        publish=lambda member, data: inputs.append((member.user, data)),
        rpc=lambda client, method, data: inputs.append((client.user, data)),
        send=lambda client, data: inputs.append((client.user, data)),
    )
    blocked, removed, leaves = [await player(served, user, channels=["room:A"]) for user in ("eve", "mal", "ann")]
    commands = [{"publish": {"channel": "room:A", "data": 1}}, {"rpc": {"data": 2}}, {"send": {"data": 3}}]
    lines = [json.dumps({"id": 100 + number} | each) for number, each in enumerate(commands)]

    async def on_another_server():
        caller = backend.relay.hub("room", "log", tokens=None)
        await asyncio.gather(caller.block("eve"), caller.block("mal", "room:A"))
        caller._registry.close()

    # None of these calls yields to the event loop, so the hub reads the commands only after the stall.
    for peer, message in ((blocked, lines), (removed, lines[:1]), (leaves, lines)):
        await peer.websocket.send("\n".join(message))
    with ThreadPoolExecutor() as thread:
        thread.submit(asyncio.run, on_another_server()).result()
    await leaves.websocket.close()
    assert await blocked.closed() == 3503
    await until(lambda: "permission_denied" in served.refused() or ("mal", 1) in inputs)
    await until(lambda: len(inputs) >= 3)
    assert sorted(inputs) == [("ann", 1), ("ann", 2), ("ann", 3)]


async def test_a_call_waits_for_its_own_hub_although_that_looks_dead(backend, redis_client, monkeypatch):
    monkeypatch.setattr(StreamRoom, "send_last_events", lambda room, member: asyncio.sleep(1.5))
    served = await backend.serve(kick_wait=30)
    await player(served, channels=["room:A"])
    redis_client.delete(f"{HUBS}:reports")
    await served.hub.disconnect("ann")
    assert all(client.closed for client in served.hub.clients)


async def test_delivery_continues_while_redis_refuses_writes(backend, redis_client):
    served = await backend.serve()
    ann = await player(served, channels=CHANNELS)
    redis_client.config_set("min-replicas-to-write", 1)
    try:
        time.sleep(2)
        backend.record("log:A", "from the outbox", send=False)
        await ann.has("from the outbox")
    finally:
        redis_client.config_set("min-replicas-to-write", 0)


async def test_history_is_refused_if_the_user_was_removed_while_it_waited(backend, monkeypatch):
    backend.record("log:A", "secret")
    served = await backend.serve(rules={"log": Rules(history=10)})
    ann = await player(served, channels=["log:A"])
    (client,) = served.hub.clients

    async def removed_meanwhile(*arguments):
        client.members["log:A"].unsubscribe()

    monkeypatch.setattr(type(client), "wait_for_turn", removed_meanwhile)
    assert (await ann.ask("history", channel="log:A", limit=-1)).get("code") == 103


@pytest.fixture
def guard(monkeypatch):
    monkeypatch.setattr(member_table, "LIFETIME_SECONDS", 1.2)
    monkeypatch.setattr(stalls, "_MAX_HOLD_SECONDS", 0.3)
    guard = stalls.StallGuard()
    guard.start()
    return guard


@pytest.mark.parametrize("seconds", [0.4, 1.3])
async def test_a_second_stall_does_not_use_up_the_hold(guard, seconds):
    stalls_ahead, read = [seconds], []

    async def execute_pending():
        if stalls_ahead:
            time.sleep(stalls_ahead.pop())
        await asyncio.sleep(0.02)
        read.append(True)

    time.sleep(1.3)
    while guard.is_holding():
        guard.on_heartbeat(time.monotonic(), is_written=True)
        await guard.recover(execute_pending)
    assert read


async def test_stopping_ends_the_hold(guard):
    guard.on_heartbeat(time.monotonic() - 2, is_written=True)
    waiting = asyncio.create_task(guard.wait())
    await asyncio.sleep(0)
    assert not waiting.done()
    guard.stop()
    await until(waiting.done)


async def test_a_heartbeat_that_hangs_is_no_stall(guard):
    held = []
    guard.flush_later(lambda: held.append(True))
    guard.on_heartbeat(began := time.monotonic(), is_written=True)
    while time.monotonic() < began + 2:
        await guard.recover(asyncio.Event().wait)
    assert not held
    guard.on_heartbeat(time.monotonic(), is_written=True)
    assert guard.is_holding(), "the hub may have missed directives"
