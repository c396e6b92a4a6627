"""A client of a chaos run notes the position from which its SDK really subscribes."""

import asyncio
import json

import centrifuge
import pytest
from websockets.asyncio.server import serve

from loadtest.chaos.clients import _Listener
from loadtest.chaos.shared import ActionLog

pytestmark = pytest.mark.load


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
