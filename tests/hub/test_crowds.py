"""A full room costs no more than the bytes that it gets, and does not hold up other rooms. The tests count work."""

import asyncio
import json
from collections import Counter
from unittest.mock import Mock

import pytest

from tests.hub.wires import SIZE, ask_all, spy, users
from tests.support.hub import NEIGHBOUR, TOKENS, add
from tests.support.waiting import until
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.hub import Member, Rules, Snapshot
from zzol_relay.hub.control import directives
from zzol_relay.hub.presence import presence
from zzol_relay.hub.redis import registry
from zzol_relay.hub.redis.history import HistoryReader
from zzol_relay.hub.rooms import recovery


@pytest.fixture
def serve(serve):
    return lambda **options: serve(presence=True, ping_interval=600, command_timeout=100, **options)


@pytest.mark.extended
@pytest.mark.parametrize("command", ["presence", "presence_stats"])
async def test_a_room_that_asks_who_is_there_is_looked_at_once(command, serve, connect, monkeypatch):
    here, there = await serve(), await serve()
    near, far = await connect(here, users(100)), await connect(there, users(150))
    await ask_all(near + far, "subscribe")
    await until(lambda: len(here.relay.clients.members("room:A")) == 250)
    looks, reads = spy(monkeypatch, presence, "_info"), spy(monkeypatch, registry, "present")
    answers = await ask_all(near, command)
    if command == "presence":
        everybody = {wire.id: {"client": wire.id, "user": wire.user} for wire in near + far}
        assert answers == [{"presence": everybody}] * 100
    else:
        assert answers == [{"num_clients": 250, "num_users": 150}] * 100
    assert looks.call_count + 250 * reads.call_count <= 3 * 250


@pytest.mark.extended
async def test_members_that_come_one_by_one_and_ask_are_each_looked_at_once(serve, connect, monkeypatch):
    server = await serve()
    wires = await connect(server, users(30))
    encoded = spy(monkeypatch, presence, "_info")
    for count, wire in enumerate(wires, start=1):
        await ask_all([wire], "subscribe")
        assert len((await ask_all([wire], "presence"))[0]["presence"]) == count
    assert encoded.call_count <= 3 * 30


@pytest.mark.extended
async def test_answers_follow_each_change_on_any_server(serve):
    here, there = await serve(), await serve()
    ann = await here.peer("A")

    async def shows(*expected):
        await until(lambda: Counter((each.user, each.conn_info) for each in members("room:A")) == Counter(expected))
        found = (await ann.ask("presence", channel="room:A"))["presence"].values()
        assert Counter((each["user"], each.get("conn_info")) for each in found) == Counter(expected)
        stats = await ann.ask("presence_stats", channel="room:A")
        assert stats == {"num_clients": len(expected), "num_users": len({user for user, _ in expected})}

    members = here.relay.clients.members
    await shows(("ann", None))
    for server in (here, there):
        bob = await server.peer("A", user="bob")
        await shows(("ann", None), ("bob", None))
        await bob.ask("refresh", token=TOKENS.issue("bob", allow=["room"], info=1))
        await shows(("ann", None), ("bob", 1))
        await bob.leave()
        await shows(("ann", None))
    await there.peer("A")
    await shows(("ann", None), ("ann", None))
    await there.hub.stop()
    await shows(("ann", None))


@pytest.mark.extended
async def test_a_join_does_not_look_at_all_members(serve, connect, monkeypatch):
    wires, user, looks = await connect(await serve(), users()), Member.user.fget, Mock()
    monkeypatch.setattr(Member, "user", property(lambda member: (looks(), user(member))[1]))
    await ask_all(wires, "subscribe")
    # A join that read every member would average SIZE / 2.
    assert looks.call_count <= 15 * SIZE


@pytest.mark.extended
@pytest.mark.parametrize("command", ["subscribe", "presence", "history"])
async def test_another_room_is_answered_before_most_of_a_crowd(command, serve, connect):
    server = await serve(rules={"room": Rules(history=100)})
    crowd, (other,) = await connect(server, users()), await connect(server, ["other"])
    await ask_all(crowd, "subscribe")
    await ask_all([other], "subscribe", "room:B")
    if command == "subscribe":
        await ask_all(crowd, "unsubscribe")
        await ask_all([other], "unsubscribe", "room:B")
    connect.writes.clear()
    await asyncio.gather(ask_all(crowd, command), ask_all([other], command, "room:B"))
    assert connect.writes.index(other) < SIZE / 2


@pytest.mark.extended
@pytest.mark.parametrize("size", [5, 50_000])
async def test_an_event_for_a_crowd_lets_other_rooms_pass_and_keeps_its_order(serve, connect, size):
    server = await serve()
    crowd, (other,) = await connect(server, users()), await connect(server, ["other"])
    await ask_all(crowd, "subscribe")
    await ask_all([other], "subscribe", "room:B")
    connect.writes.clear()
    server.hub.send("room:A", large := "x" * size)
    server.hub.send("room:A", "small")
    server.hub.send("room:B", "other")
    last = server.hub.members("room:A")[-1]
    last.send("bye")
    last.client.disconnect()
    server.hub.members("room:A")[-2].client.disconnect()
    await until(lambda: all(len(wire.messages) >= 2 for wire in crowd))
    assert connect.writes.index(other) < SIZE / 2
    got = [[each["push"]["pub"]["data"] for each in wire.take()] for wire in crowd]
    assert got == [[large, "small"]] * (SIZE - 1) + [[large, "small", "bye"]]


@pytest.mark.extended
async def test_the_joins_of_a_crowd_let_those_of_another_room_pass(serve, connect):
    here, there = await serve(), await serve()
    crowd, (other,) = await connect(here, users()), await connect(here, ["other"])
    for wires, channel in ((crowd, "room:A"), ([other], f"room:{NEIGHBOUR}")):
        for wire in wires:
            wire.ask("subscribe", channel=channel, join_leave=True)
    await until(lambda: all(wire.id.encode() in b"".join(wire.messages) for wire in [*crowd[-1:], other]))
    await until(lambda: all(crowd[-1].id.encode() in wire.messages[-1] for wire in crowd))
    for wire in (*crowd, other):
        wire.messages.clear()
    connect.writes.clear()
    places = [(f"far-{number}", "room:A") for number in range(150)] + [("far-b", f"room:{NEIGHBOUR}")]
    for place in places:
        there.hub._registry.put(place, ClientInfo(place[0], "far"))
    await there.hub._presence.write()
    await until(lambda: other.messages and all(len(wire.messages) == 150 for wire in crowd))
    assert connect.writes.index(other) < SIZE / 2
    assert [each["push"]["join"]["info"]["client"] for each in crowd[-1].take()] == [id_ for id_, _ in places[:-1]]


@pytest.mark.extended
@pytest.mark.parametrize("how", ["recovery", "snapshot"])
async def test_what_comes_while_a_client_waits_for_its_turn_is_not_lost(how, serve, connect, redis_client):
    async def snapshot(member):
        return Snapshot("state", first)

    (first,) = add(redis_client, "A", 0)
    server = await serve(snapshot=snapshot if how == "snapshot" else None)
    watcher = await server.peer("A")
    position = watcher.positions["room:A"] if how == "recovery" else {}
    (wire,) = await connect(server, ["slow"])
    add(redis_client, "A", 1)
    await watcher.has(1)
    room = server.hub._rooms.get("room:A")
    after = room.buffer.after

    def lag_from_now(entry_id):
        wire.buffered = 500_000
        return after(entry_id)

    room.buffer.after = lag_from_now
    wire.ask("subscribe", channel="room:A", **position)
    await until(lambda: wire.buffered)
    add(redis_client, "A", 2)
    await watcher.has(1, 2)
    wire.buffered = 0
    await until(lambda: wire.messages)
    add(redis_client, "A", 3)
    await watcher.has(1, 2, 3)
    answer, *pushes = wire.take()
    got = [*answer["subscribe"].get("publications", ()), *(each["push"]["pub"] for each in pushes)]
    assert [each["data"] for each in got] == [1, 2, 3]


@pytest.mark.extended
async def test_a_crowd_shares_the_read_of_a_history(serve, connect, redis_client, monkeypatch):
    add(redis_client, "A", 1, 2)
    crowd = await connect(await serve(rules={"room": Rules(history=100)}), users(50))
    await ask_all(crowd, "subscribe")
    reads = spy(monkeypatch, HistoryReader, "read")
    assert {len(each["publications"]) for each in await ask_all(crowd, "history", limit=5)} == {2}
    assert reads.call_count == 1


@pytest.mark.extended
async def test_a_crowd_that_has_missed_too_much_is_measured_once(serve, connect, redis_client, monkeypatch):
    position = (await (await serve()).peer("A")).positions["room:A"]
    add(redis_client, "A", *range(200))
    crowd, measured = (
        await connect(await serve(max_buffered=4000), users(50)),
        spy(monkeypatch, recovery, "latest_only"),
    )
    assert not any(each["recovered"] for each in await ask_all(crowd, "subscribe", **position))
    assert measured.call_count == 1


@pytest.mark.extended
async def test_many_disconnects_do_not_each_look_at_all_clients(serve, connect, redis_client, monkeypatch):
    wires, looks = await connect(await serve(), users()), spy(monkeypatch, directives, "_users")
    with redis_client.pipeline() as at_once:
        for number, wire in enumerate(wires[:100]):
            who = {"user": wire.user, "client": None} if number % 2 else {"user": None, "client": wire.id}
            at_once.xadd("zzol:{hubs}:news", {"disconnect": json.dumps(who | {"code": 4500, "reason": ""})})
        at_once.execute()
    await until(lambda: [wire.closed for wire in wires] == [4500] * 100 + [False] * (SIZE - 100))
    assert looks.call_count <= 100


@pytest.mark.extended
async def test_a_drain_closes_everybody_in_time_however_many_they_are(serve, connect):
    server = await serve()
    wires = await connect(server, users())
    draining = asyncio.create_task(server.hub.drain(60, pause=60))
    await until(lambda: any(wire.closed for wire in wires))
    draining.cancel()
    assert {wire.closed for wire in wires} == {3001}


@pytest.mark.extended
async def test_a_dead_hub_is_removed_although_the_clock_of_redis_was_set_back(serve, redis_client):
    server = await serve()
    redis_client.zadd("zzol:{hubs}", {"killed": (redis_client.time()[0] + 600) * 1000})
    await asyncio.to_thread(server.relay.facts.wait_for_beats, "hub presence", 2)
    assert (redis_client.zscore("zzol:{hubs}", "killed") or 0) / 1000 - redis_client.time()[0] < 8


@pytest.mark.extended
async def test_no_hub_is_removed_because_the_clock_of_redis_was_set_forward(serve, redis_client):
    registry = (await serve()).hub._registry
    registry._main._healthy_since -= 60
    redis_client.zadd("zzol:{hubs}", {"alive": 1000, registry._hub: 1000})
    for _ in range(2):
        await registry._write_to(None, None, ["zzol:{hubs}"])
    assert redis_client.zscore("zzol:{hubs}", "alive") == 1000
