"""The hub logs what it refuses, because a page can't see the reason."""

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve as serve_websockets
from websockets.exceptions import InvalidStatus

from tests.support.hub import TOKENS
from zzol_relay.hub import RefusedError


def logged(caplog, phrase):
    return [record for record in caplog.records if record.levelname == "WARNING" and phrase in record.getMessage()]


@pytest.fixture
async def unstarted(sqlite_engine, make_relay):
    return make_relay(sqlite_engine, start=False).hub("room", tokens=TOKENS)


async def test_an_unstarted_hub_warns_once(unstarted, caplog):
    for _ in range(3):
        assert unstarted.admission(None, "localhost")[0] == 503
    assert len(logged(caplog, "async with hub")) == 1


async def test_an_unstarted_hub_warns_if_the_server_skips_admission(unstarted, caplog):
    async with (
        serve_websockets(unstarted.websocket_handler, "127.0.0.1", 0) as server,
        connect(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}") as socket,
    ):
        await socket.wait_closed()
    assert len(logged(caplog, "async with hub")) == 1


async def test_a_full_hub_warns_but_a_draining_one_does_not(serve, caplog):
    server = await serve(connections=1)
    await server.peer("A")
    for _ in range(3):
        server.hub.admission(None, "localhost")
    await server.hub.drain()
    server.hub.admission(None, "localhost")
    (record,) = logged(caplog, "refused")
    assert "Limits.connections" in record.getMessage()


async def test_different_origins_cannot_flood_the_log(serve, caplog):
    server = await serve(origins=["https://game.example"])
    for number in range(3):
        with pytest.raises(InvalidStatus, match="403"):
            await server.open(origin=f"https://api{number}.{'x' * 500}.example")
    (record,) = logged(caplog, "add it to origins")
    assert record.origin.startswith("https://api0.")
    assert len(record.origin) == 200


async def test_an_http_refusal_names_the_origin(serve, caplog):
    async def ignore(*message):
        pass

    server = await serve(settings={"http_transports": True})
    headers = [(b"origin", b"https://api.example")]
    scope = {"type": "http", "method": "GET", "path": "/connection/events", "headers": headers}
    await server.hub.http(scope, ignore, ignore)
    assert len(logged(caplog, "origin=https://api.example")) == 1


@pytest.mark.parametrize("channel", ["rooms:A", "room", "room:", "A"])
async def test_a_send_to_an_unknown_channel_is_refused(unstarted, caplog, channel):
    unstarted.send("room:empty", "secret")
    with pytest.raises(RefusedError, match="unknown channel"):
        unstarted.send(channel, "secret")
    assert "secret" not in caplog.text
