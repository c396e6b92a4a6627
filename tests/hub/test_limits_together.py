"""What is within the limits works, also if two of them are used to the full. Large counts are scaled down."""

import asyncio

import pytest

from tests.support.hub import NEIGHBOUR, TOKENS, add
from tests.support.timeouts import SHORT
from tests.support.waiting import until
from zzol_relay.hub import Limits, Rules, Snapshot

LARGEST = "x" * (256 * 1024 - 2)
ROOMS = [f"R{number}" for number in range(Limits().subscriptions)]
LONG_TIMEOUTS = {"command_timeout": 100, "ping_interval": 600}


def data_of(history):
    return [each["data"] for each in history["publications"]]


@pytest.mark.extended
@pytest.mark.parametrize("adapter", ["websockets", "asgi"])
async def test_the_largest_event_is_delivered_recovered_and_in_the_history(adapter, serve):
    server = await serve(adapter, rules={"room": Rules(history=100)})
    peer = await server.peer("A")
    away = await server.peer(like=peer)
    await server.relay.publish("room:A", "t" * 128, LARGEST)
    await peer.has(LARGEST)
    assert data_of(await peer.ask("history", channel="room:A", limit=1)) == [LARGEST]
    assert len((await (await serve()).hub.history("room:A", -1))["publications"]) == 1
    await server.relay.publish("room:A", "t" * 128, LARGEST)
    await peer.has(LARGEST, LARGEST)
    assert (await away.subscribe())["recovered"], "512 KiB can be recovered"
    await away.has(LARGEST, LARGEST)


@pytest.mark.extended
async def test_a_history_has_its_full_count_and_its_full_size(serve, redis_client):
    add(redis_client, "A", *["x" * 1022] * 257)
    assert len((await (await serve()).hub.history("room:A", -1))["publications"]) == 256


@pytest.mark.extended
async def test_full_rooms_take_no_history_from_others(serve, redis_client):
    hub = (await serve(replay_total_bytes=10_000)).hub
    for room in "ABC":
        add(redis_client, room, *["x" * 1000] * 8)
    for room in "ABCAB":
        assert len((await hub.history(f"room:{room}", -1))["publications"]) == 8


@pytest.mark.extended
@pytest.mark.parametrize(("missed", "recovered"), [(150, True), (151, False)])
async def test_a_client_recovers_over_exactly_history_entries(missed, recovered, serve, redis_client):
    add(redis_client, "A", 0)
    away = await (server := await serve()).peer("A")
    await server.hub.stop()
    await asyncio.sleep(0.002)
    add(redis_client, "A", 1)
    add(redis_client, NEIGHBOUR, *range(missed - 1))
    assert (await (await (await serve(history_entries=150)).peer(like=away)).subscribe())["recovered"] is recovered


@pytest.mark.extended
async def test_a_client_with_all_channels_recovers_and_reads_their_histories_at_once(serve, redis_client):
    server = await serve(max_buffered=100_000, presence=True, rules={"room": Rules(history=100)}, **LONG_TIMEOUTS)
    away = await server.peer(*ROOMS)
    await away.cut()
    for room in ROOMS:
        add(redis_client, room, "x" * 25_000)
    for room in ROOMS:
        await server.hub.history(f"room:{room}")
    peer = await server.peer(like=away)
    assert [each.get("recovered") for each in await asyncio.gather(*map(peer.subscribe, ROOMS))] == [True] * 128
    commands = ("history", "presence", "presence_stats")
    answers = await asyncio.gather(
        *(peer.ask(each, channel=f"room:{room}", limit=1) for each in commands for room in ROOMS)
    )
    assert ([each for each in answers if "code" in each or "closed" in each], server.closed()) == ([], ["left"])
    assert len(peer.data) == 128


@pytest.mark.extended
async def test_a_client_with_all_channels_gets_full_snapshots_that_are_each_made_once(serve):
    made = []

    async def snapshot(member):
        made.append(member.key)
        await asyncio.sleep(0)
        return Snapshot("x" * 25_000)

    peer = await (await serve(max_buffered=100_000, snapshot=snapshot, **LONG_TIMEOUTS)).peer()
    assert [len(each.get("data", "")) for each in await asyncio.gather(*map(peer.subscribe, ROOMS))] == [25_000] * 128
    assert sorted(made) == sorted(ROOMS)


@pytest.mark.extended
@pytest.mark.parametrize("latest", [None, "kind"])
async def test_one_message_above_the_buffer_does_not_close_a_client(latest, serve):
    """Such as the presence of a full room whose tokens have much info."""
    server = await serve(max_buffered=50_000, presence=True, **LONG_TIMEOUTS)
    for number in range(60):
        member = await server.open()
        await member.ask("connect", token=TOKENS.issue(str(number), allow=["room"], info="x" * 11_000))
        await member.subscribe()
    slow = await server.deaf_peer()
    asked = asyncio.create_task(slow.ask("presence", channel="room:A"))
    await until(lambda: any(client.unsent > 50_000 for client in server.hub.clients))
    server.hub.send("room:A", "next", latest=latest)
    slow.websocket.transport.resume_reading()
    assert len((await asked).get("presence", ())) == 61
    await slow.has("next")


@pytest.mark.extended
async def test_a_client_that_does_not_read_is_told_to_ask_again(serve):
    server = await serve(max_buffered=2_000_000, command_timeout=SHORT, rules={"room": Rules(history=100)})
    slow = await server.deaf_peer()
    server.hub.send("room:A", "x" * 950_000)
    asked = asyncio.create_task(slow.ask("history", channel="room:A"))
    await until(server.refused)
    slow.websocket.transport.resume_reading()
    assert "has not read" in (await asked)["message"]
    assert (await asked)["temporary"]


@pytest.mark.extended
async def test_a_user_with_all_connections_replaces_the_oldest_in_a_full_room(serve):
    server = await serve(room_connections=3, user_connections=2)
    peers = [await server.peer("A", user=user) for user in ("bob", "ann", "ann")]
    assert (await (await server.peer(user="bob")).subscribe())["code"] == 106
    assert "epoch" in await (await server.peer()).subscribe()
    assert (await peers[1].closed(), len(server.hub.members("room:A"))) == (3504, 3)


def test_limits_take_units():
    assert Limits(ping_interval="1m", max_data="64KiB") == Limits(ping_interval=60, max_data=65536)
