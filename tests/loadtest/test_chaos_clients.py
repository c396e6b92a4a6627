"""A client of a chaos run logs what the hub has sent, even if its SDK drops a position or a reply."""

import asyncio
import json

import centrifuge
import pytest
from websockets.asyncio.server import serve

from loadtest.chaos.clients import _Listener
from loadtest.chaos.sdk_client import SdkClient
from loadtest.chaos.shared import ActionLog
from tests.support.hub import TOKENS, add, serving
from tests.support.waiting import until
from zzol_relay import Stream

pytestmark = pytest.mark.load

CLIENT_TIMEOUT = 77
"""No other timer has this delay."""


async def test_a_client_does_not_note_a_position_that_its_sdk_drops(tmp_path):
    """The connection ends while the backend reads a position. That answer comes after the one to the next call."""
    listener = _Listener(ActionLog(tmp_path / "received"), "ann", "chat:A")
    is_reading = asyncio.Event()
    has_answered_late = asyncio.Event()
    subscribed_from = asyncio.get_running_loop().create_future()

    async def hub(socket):
        async for frame in socket:
            command = json.loads(frame)
            if "connect" in command:
                await socket.send(json.dumps({"id": command["id"], "connect": {"client": "ann"}}))
            else:
                subscribed_from.set_result(command["subscribe"]["offset"])

    async def read_position():
        if is_reading.is_set():
            return centrifuge.StreamPosition(18, "epoch")
        is_reading.set()
        await subscribed_from
        has_answered_late.set()
        return centrifuge.StreamPosition(19, "epoch")

    async with serve(hub, "127.0.0.1", 0) as server:
        client = centrifuge.Client(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}", proxy=None)
        await client.new_subscription("chat:A", listener, get_state=lambda _: listener.load(read_position)).subscribe()
        await client.connect()
        await is_reading.wait()
        await client.disconnect()
        await client.connect()
        await has_answered_late.wait()
        await client.disconnect()

    lines = (tmp_path / "received").read_text().splitlines()
    assert subscribed_from.result() == 18
    assert [line.partition(" loads ")[2] for line in lines if " loads " in line] == ["18"]


class Seen(centrifuge.ClientEventHandler):
    def __init__(self):
        self.data = []
        self.errors = []

    async def on_publication(self, context):
        self.data.append(context.pub.data)

    async def on_error(self, context):
        self.errors.append(type(context.error))


@pytest.mark.parametrize(("client_class", "loses"), [(SdkClient, False), (centrifuge.Client, True)])
async def test_a_connect_times_out_as_its_reply_arrives(
    sqlite_engine, make_relay, redis_client, monkeypatch, client_class, loses
):
    """The timeout fires in each iteration of the loop in turn. When the SDK loses nothing, delete ``SdkClient``."""
    may_reply = asyncio.Event()
    loop = asyncio.get_running_loop()
    timers = []
    call_later = loop.call_later

    def keep_timeouts(delay, callback, *args, **options):
        if delay == CLIENT_TIMEOUT:
            timers.append(callback)
        return call_later(delay, callback, *args, **options)

    async def subscribe(member):
        return member.key != "slow" or await may_reply.wait()

    async def reconnect(served, iterations):
        room = f"R{iterations}"
        seen = Seen()
        token = TOKENS.issue(room, channels=[f"room:{room}", "room:slow"])
        client = client_class(served.url, seen, token=token, timeout=CLIENT_TIMEOUT, proxy=None)
        may_reply.set()
        await client.connect()
        await client.disconnect()
        await until(lambda: not served.hub.clients)
        add(redis_client, room, "recovered")
        await served.hub.history(f"room:{room}")

        may_reply.clear()
        connecting = asyncio.create_task(client.connect())
        await until(lambda: served.hub.members(f"room:{room}"))
        add(redis_client, room, "live")
        await until(lambda: served.hub.clients[0].unsent)
        may_reply.set()
        for _ in range(iterations):
            await asyncio.sleep(0)
        call_later(0, timers[-1])
        await connecting

        add(redis_client, room, "last")
        await until(lambda: "last" in seen.data)
        await client.disconnect()
        return seen

    monkeypatch.setattr(loop, "call_later", keep_timeouts)
    relay = make_relay(sqlite_engine, [Stream(name="room", shards=2)], start=False)
    async with relay, serving(relay, "websockets", subscribe=subscribe) as served:
        results = [await reconnect(served, iterations) for iterations in range(15)]

    assert (results[0].errors, results[-1].errors) == ([centrifuge.OperationTimeoutError], [])
    assert any(each.data != ["recovered", "live", "last"] for each in results) == loses


async def test_a_publication_before_the_connect_reply_is_not_hidden():
    async def faulty_hub(socket):
        command = json.loads(await socket.recv())
        await socket.send(json.dumps({"push": {"channel": "room:A", "pub": {"data": "early"}}}))
        await socket.send(json.dumps({"id": command["id"], "connect": {"client": "ann", "subs": {"room:A": {}}}}))
        await socket.wait_closed()

    seen = Seen()
    async with serve(faulty_hub, "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = SdkClient(url, seen, timeout=CLIENT_TIMEOUT, proxy=None)
        # The SDK knows the channel only after its first connect.
        for _ in range(2):
            await client.connect()
            await client.disconnect()

    assert seen.data == ["early"]
