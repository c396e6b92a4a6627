"""A hub in another program may list an adapter's stream, but never delivers its events."""

import msgspec
import pytest
from socketio.packet import Packet

from tests.support.hub import serving
from zzol_relay import Stream
from zzol_relay.django.channels.mailboxes import Discard, Send
from zzol_relay.hub import Rules
from zzol_relay.socketio import commands

MESSAGES = [msgspec.msgpack.encode({f"key {n}": "secret" for n in range(size)}) for size in (1, 7, 15, 16)]
PRIVATE = [
    commands.emit_command(Packet, "note", "secret", to=1, namespace='/"a'),
    commands.member_command(commands.EnterRoom, "sid", "room", None),
    commands.member_command(commands.LeaveRoom, "sid", 1, None),
    commands.close_command("room", None),
    *(Send(message, group="staff") for message in MESSAGES),
    Send(MESSAGES[0], channel="socket"),
    Discard("staff", "socket", 1),
]
OWN = [{"type": "send", "message": "Hello", "channel": "general"}, {"type": "emit", "namespace": "/", "light": 3}]


@pytest.mark.parametrize("durable", [False, True])
async def test_clients_get_none_of_an_adapters_events(sqlite_engine, make_relay, durable, caplog):
    relay = make_relay(sqlite_engine, [Stream(name="room", durable=durable)], start=False)
    async with relay, serving(relay, rules={"room": Rules(history=100)}) as server:
        eve = await server.peer("all")
        for data in [*map(msgspec.to_builtins, PRIVATE), *OWN]:
            with relay.begin(sqlite_engine) as connection:
                relay.record(connection, "room:all", data["type"], data)
        await eve.has(*OWN)
        history = await eve.ask("history", channel="room:all", limit=-1)
    assert [each["data"] for each in history["publications"]] == OWN
    assert caplog.text.count("remove the stream from this hub") == 1
