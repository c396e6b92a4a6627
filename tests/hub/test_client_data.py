"""What a client sends reaches the callbacks as it is, or that one command is refused."""

import dataclasses
import json
import math
from datetime import UTC, datetime
from decimal import Decimal

import msgspec
import orjson
import pydantic
import pytest

from tests.support.hub import TOKENS
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay.hub import Snapshot
from zzol_relay.hub.wire.codes import CloseCode

BOTH = pytest.mark.parametrize("binary", [False, True], ids=["json", "protobuf"])
UNREADABLE = [
    b'"hi \\ud83d"', b'{"\\udc00": 1}', b'"\xff"', b"[NaN]", b"1e999", b"9" * 400, b"9" * 5000,
    b'{"a":' * 255 + b"1" + b"}" * 255, b"[" * 256 + b"]" * 256, b"[" * 5000 + b"]" * 5000,
    b'{"a":' + b"[" * 300 + b"]" * 300 + b',"a":1}', b'{"a":' + b"[" * 970 + b"]" * 970 + b',"a":1}',
]  # fmt: skip


def client_of(server, binary):
    return Wire.open(server.url, TOKENS.issue("ann", allow=["room"]), binary)


@pytest.mark.extended
@BOTH
async def test_data_that_cannot_be_read_fails_its_command_and_no_other(serve, binary):
    got = []
    server = await serve(
        publish=lambda member, data: got.append(data), rpc=lambda client, method, data: got.append(data),
        send=lambda client, data: got.append(data), messages_per_second=1000,
    )  # fmt: skip
    async with client_of(server, binary) as wire:
        await wire.ask("subscribe", channel="room:A")
        for number, data in enumerate(UNREADABLE, 1):
            first = 10 * number
            commands = [
                wire.command(first, "publish", data, channel="room:A"),
                wire.command(first + 1, "rpc", data),
                wire.command(first + 2, "subscribe", data, channel="room:B"),
                wire.command(0, "send", data),
                wire.command(first + 3, "publish", b"%d" % number, channel="room:A"),
            ]
            await wire.websocket.send(b"".join(commands))
            errors = [(await wire.reply(first + step)).error for step in range(4)]
            assert [(each.code, each.temporary) for each in errors] == [(107, False)] * 3 + [(0, False)], data[:20]
    assert got == list(range(1, len(UNREADABLE) + 1))
    assert server.refused() == ["bad_request"] * 4 * len(UNREADABLE)


@BOTH
async def test_half_an_emoji_in_a_channel_or_a_method_fails_its_command(serve, binary):
    async with client_of(await serve(rpc=lambda *call: None), binary) as wire:
        for id_, (name, field) in enumerate((("subscribe", "channel"), ("rpc", "method")), 10):
            # As protobuf.js and JSON.stringify() write it.
            half = (b"XXX", b"\xed\xa0\xbd" if binary else b"\\ud83d")
            await wire.websocket.send(wire.command(id_, name, **{field: "room:XXX"}).replace(*half))
            assert (await wire.reply(id_)).error.code == 107
        assert not (await wire.ask("subscribe", channel="room:A")).error.code


@BOTH
async def test_a_callback_can_publish_and_return_every_number_that_it_gets(serve, binary):
    async def publish(member, data):
        assert [type(each) for each in data[:3]] == [int, float, int]
        await server.relay.publish(member.channel, "said", data)
        member.send(data)

    server = await serve(publish=publish)
    text = b"[100000000000000000001,1.10,7,0.1234567890123456789012,1e-400]"
    async with client_of(server, binary) as wire:
        await wire.ask("subscribe", channel="room:A")
        assert not (await wire.ask("publish", text, channel="room:A")).error.code
        await until(lambda: len(wire.live["room:A"]) == 2)
    for publication in wire.live["room:A"]:
        assert json.loads(bytes(publication.data)) == json.loads(text)


async def test_data_that_the_relay_refuses_is_no_temporary_error(serve):
    async def publish(member, data):
        await server.relay.publish(member.channel, "said", {"wrapped": data})

    server = await serve(publish=publish, settings={"max_payload_bytes": 1024})
    async with client_of(server, False) as wire:
        await wire.ask("subscribe", channel="room:A")
        for data, code in ((b'"%b"' % (b"x" * 2000), 106), (b"[" * 254 + b"0" + b"]" * 254, 107)):
            error = (await wire.ask("publish", data, channel="room:A")).error
            assert (error.code, error.temporary) == (code, False)


@BOTH
async def test_send_with_an_id_is_passed_on_and_gets_no_answer(serve, binary):
    """The Java library gives it one."""
    got = []
    server = await serve(send=lambda client, data: got.append(data))
    async with client_of(server, binary) as wire:
        await wire.websocket.send(wire.command(77, "send", b"1") + wire.command(78, "send", b'"\\ud83d"'))
        await wire.ask("subscribe", channel="room:A")
        assert (got, wire.replies.keys() & {77, 78}) == ([1], set())


@pytest.mark.parametrize("message", ['{"id":2,"rpc":{', '{"rpc":{"data":NaN}}', '{"id":"2","rpc":{}}', "\\ud83d"])
async def test_a_message_that_cannot_be_answered_ends_the_connection(serve, message):
    peer = await (await serve(rpc=lambda *call: None)).peer()
    await peer.websocket.send(message)
    assert await peer.closed() == CloseCode.BAD_REQUEST


class Purchase(pydantic.BaseModel):
    made: datetime


async def test_a_value_that_no_client_could_have_sent_is_the_servers_error(serve):
    naive = datetime(2027, 1, 1)
    cycle: list[object] = []
    cycle.append(cycle)
    values = [naive, Purchase(made=naive), object(), math.nan, 10**400, "\ud83d", {(1, 2): 3}, {1: 1, "1": 1}, cycle]

    async def rpc(client, method, index):
        if method == "publish":
            await server.relay.publish("room:A", "bought", {"value": values[index]})
        return Purchase(made=naive)

    server = await serve(rpc=rpc)
    peer = await server.peer()
    errors = [await peer.ask("rpc", method="publish", data=index) for index in range(len(values))]
    errors.append(await peer.ask("rpc", method="reply"))
    assert [(error["code"], error["temporary"]) for error in errors] == [(100, False)] * len(errors)


async def test_snapshots_replies_and_sends_leave_out_what_events_leave_out(serve):
    @dataclasses.dataclass(frozen=True)
    class Game:
        turn: int = 3
        _deck: str = "secret"

    class Table(msgspec.Struct, rename="camel"):
        last_game: Game

    value = {"_id": 1, "games": [Game(), {Game()}], "table": Table(Game()), "at": datetime.fromisoformat("2027-01-01")}
    game = {"turn": 3}
    expected = {"_id": 1, "games": [game, [game]], "table": {"lastGame": game}, "at": "2027-01-01T00:00:00"}
    server = await serve(snapshot=lambda member: Snapshot(value), rpc=lambda *call: value)
    peer = await server.peer()
    assert (await peer.subscribe("A")).get("data") == expected
    assert await peer.ask("rpc", method="read") == {"data": expected}
    server.hub.send("room:A", value)
    server.hub.members("room:A")[0].send(value)
    await peer.has(expected, expected)


async def test_values_that_work_as_event_data_work_in_snapshots_replies_and_sends(serve):
    def subclass(base):
        return type("Subclass", (base,), {})

    # Each pair is a value and what clients receive.
    pairs = [
        (subclass(str)("ann"), "ann"),
        (subclass(int)(7), 7),
        (subclass(Decimal)("1.50"), "1.50"),
        (subclass(datetime)(2027, 1, 1, tzinfo=UTC), "2027-01-01T00:00:00+00:00"),
        (orjson.Fragment(b'{"a":\n1}'), {"a": 1}),
        ({True: 1, None: 2, subclass(int)(3): 3, subclass(float)(0.5): 4}, {"true": 1, "null": 2, "3": 3, "0.5": 4}),
        # These are encoded differently as event data, or not at all.
        (datetime(2027, 1, 1, tzinfo=UTC), "2027-01-01T00:00:00Z"),
        ({1}, [1]),
        (math.nan, None),
    ]
    values = [value for value, _ in pairs]
    expected = [received for _, received in pairs]
    server = await serve(snapshot=lambda member: Snapshot(values), rpc=lambda *call: values)
    peer = await server.peer()
    assert (await peer.subscribe("A")).get("data") == expected
    assert await peer.ask("rpc", method="read") == {"data": expected}
    server.hub.send("room:A", values)
    server.hub.members("room:A")[0].send(values)
    await peer.has(expected, expected)
    for unsupported in (object(), orjson.Fragment(b"{")):
        with pytest.raises(TypeError, match="unsupported"):
            server.hub.send("room:A", unsupported)
