"""Who has sent a publication, and data that is not JSON."""

import base64

import pytest

from tests.support.hub import TOKENS
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import Event
from zzol_relay.hub import ClientInfo, Forward, Rules, Snapshot
from zzol_relay.testing import stream_entries

BYTES = [bytes(range(256)), b"", b'"\xff"', b' {"a":\n1.10 } ']
AS_JSON = [*({"b64data": base64.b64encode(each).decode()} for each in BYTES[:3]), {"a": 1.1}]


@pytest.fixture(params=["forward", "callback"])
def publishing(request, serve):
    """Starts a server that passes on what members publish."""

    async def start(**options):
        async def publish(member, data):
            await server.relay.publish(member.channel, "client", data, sender=member)

        server = await serve(publish=Forward() if request.param == "forward" else publish, **options)
        return server

    return start


def protobuf_client(server, user="ann", **claims):
    return Wire.open(server.url, TOKENS.issue(user, allow=["room", "chat"], **claims), True)


async def seen_in_three_ways(server, wire, start, count):
    """Live, recovered at another server, and in the history."""
    await until(lambda: len(wire.live["room:A"]) == count)
    async with protobuf_client(server, "bob") as late:
        recovered = await late.ask("subscribe", channel="room:A", recover=True, epoch=start.epoch, offset=start.offset)
        history = await late.ask("history", channel="room:A", limit=-1)
    return [wire.live["room:A"], recovered.subscribe.publications, history.history.publications]


async def test_the_sender_is_noted_always_and_shown_where_the_stream_says_so(publishing):
    rules = {"room": Rules(show_sender=True, history=100)}
    server, forged = await publishing(rules=rules), {"senderuser": "boss", "info": {"user": "boss"}}
    async with protobuf_client(server, info={"seat": 1}) as wire:
        token = TOKENS.issue("ann", channel="room:A", info=2)
        start = (await wire.ask("subscribe", channel="room:A", token=token)).subscribe
        await wire.ask("subscribe", channel="chat:A")
        eve = await server.peer("A", user="eve")
        await eve.ask("subscribe", channel="chat:A")
        await wire.ask("publish", b"1", channel="room:A")
        for channel in ("room:A", "chat:A"):
            assert await eve.ask("publish", channel=channel, data=forged, tags=forged, **forged) == {}
        await server.relay.publish("room:A", "news", 3)
        (ann,) = (client.id for client in server.hub.clients if client.user == "ann")
        for found in await seen_in_three_ways(await publishing(rules=rules), wire, start, 3):
            assert [(each.info.user, each.info.client, each.info.conn_info, each.info.chan_info) for each in found] == [
                ("ann", ann, b'{"seat":1}', b"2"), ("eve", eve.id, b"", b""), ("", "", b"", b""),
            ]  # fmt: skip
        await until(lambda: wire.live["chat:A"])
        assert not wire.live["chat:A"][0].HasField("info")
    shown = (await eve.ask("history", channel="room:A", limit=-1))["publications"]
    assert [each.get("info") for each in shown] == [
        {"user": "ann", "client": ann, "conn_info": {"seat": 1}, "chan_info": 2},
        {"user": "eve", "client": eve.id}, None,
    ]  # fmt: skip
    assert [each.sender for each in stream_entries(server.relay, "chat")] == [ClientInfo(eve.id, "eve")]


@pytest.mark.extended
async def test_what_a_client_publishes_arrives_byte_for_byte(publishing):
    server = await publishing(rules={"room": Rules(binary=True, history=100)})
    bob = await server.peer("A", user="bob")
    async with protobuf_client(server) as wire:
        start = (await wire.ask("subscribe", channel="room:A")).subscribe
        await wire.ask("subscribe", channel="chat:A")
        assert (await wire.ask("publish", BYTES[0], channel="chat:A")).error.code == 107
        assert (await wire.ask("publish", b"\xff" * 20_000, channel="room:A")).error.code == 106
        for data in BYTES:
            assert not (await wire.ask("publish", data, channel="room:A")).error.code
        # Also a server without the binary rule delivers them.
        other = await publishing(rules={"room": Rules(history=100)})
        for found in await seen_in_three_ways(other, wire, start, len(BYTES)):
            assert [each.data for each in found] == BYTES
    await bob.has(*AS_JSON)
    assert [each["data"] for each in (await bob.ask("history", channel="room:A", limit=-1))["publications"]] == AS_JSON


async def test_calls_answers_snapshots_and_rendered_data_may_be_bytes(serve):
    sent = []
    server = await serve(
        binary=True, rpc=lambda client, method, data: BYTES[int(method)] if method else data,
        send=lambda client, data: sent.append(data), snapshot=lambda member: Snapshot(member.data),
        render=lambda entry: entry.data if entry.type == "same" else entry.data_bytes[::-1],
    )  # fmt: skip
    bob = await server.peer(user="bob")
    assert [(await bob.ask("rpc", method=str(n)))["data"] for n in range(len(BYTES))] == AS_JSON
    assert (await bob.ask("rpc", data={"a": 1}))["data"] == {"a": 1}
    async with protobuf_client(server) as wire:
        await wire.websocket.send(wire.command(0, "send", b"\x00"))
        assert [(await wire.ask("rpc", data)).rpc.data for data in BYTES] == BYTES
        assert (await wire.ask("subscribe", b"\x01", channel="room:A")).subscribe.data == b"\x01"
        server.hub.members("room:A")[0].send(b"\x02")
        server.hub.send("room:A", b"\x03")
        for type_ in ("same", "reversed"):
            await server.relay.publish(Event("room:A", type_, b"\x04\x05", tags={"a": "b"}))
        await until(lambda: len(wire.live["room:A"]) == 4)
    assert [each.data for each in wire.live["room:A"]] == [b"\x02", b"\x03", b"\x04\x05", b"\x05\x04"]
    assert (wire.live["room:A"][3].tags["a"], sent) == ("b", [b"\x00"])


async def test_senders_and_tags_count_towards_the_limits_of_memory(serve):
    server = await serve(rules={"room": Rules(show_sender=True)}, replay_total_bytes=30_000)
    ann = await server.peer("A")
    for number in range(10):
        sender = ClientInfo("c", "ann", "x" * 3000)
        await server.relay.publish(Event("room:A", "t", number, tags={"a": "x" * 3000}), sender=sender)
    await ann.has(*range(10))
    assert len(server.hub._rooms.get("room:A").buffer.publications) == 4


@pytest.mark.extended
@pytest.mark.parametrize("binary", [False, True])
async def test_clients_get_a_schema_version_above_1(serve, binary):
    server = await serve()
    async with Wire.open(server.url, TOKENS.issue("ann", allow=["room"]), binary) as wire:
        start = (await wire.ask("subscribe", channel="room:A")).subscribe
        for version in (1, 2):
            await server.relay.publish(Event("room:A", "joined", schema_version=version))
        for found in await seen_in_three_ways(await serve(rules={"room": Rules(history=100)}), wire, start, 2):
            assert [each.tags.get("schema_version") for each in found] == [None, "2"]
