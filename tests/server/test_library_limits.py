"""The limits of the HTTP and WebSocket libraries are those of docs/reference/limits.md, and the log has each
refusal."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest
from starlette.responses import PlainTextResponse
from websockets import http11
from websockets.exceptions import InvalidMessage, InvalidStatus
from websockets.version import version

from tests.hub.conftest import serve  # noqa: F401
from tests.support.hub import TOKENS, Served
from tests.support.waiting import until
from zzol_relay.server.listener import Listener
from zzol_relay.server.websocket_server import SOCKET_PATH


@pytest.fixture(autouse=True)
def defaults_of_the_library(monkeypatch):
    monkeypatch.setattr(http11, "MAX_LINE_LENGTH", 8192)


def refused_with(status):
    """Before version 17, the library closes the connection without an answer when one of its own limits is passed."""
    if int(version.partition(".")[0]) < 17:
        return pytest.raises((InvalidStatus, InvalidMessage), match=f"{status}|valid HTTP response")
    return pytest.raises(InvalidStatus, match=status)


@asynccontextmanager
async def behind_the_listener(served, http_timeout=600):
    listener = Listener(PlainTextResponse("ok"), served.hub, http_timeout=http_timeout, local_pages=False)
    with socket.create_server(("127.0.0.1", 0)) as bound:
        front = Served(served.relay, served.hub, bound.getsockname()[1])
        front.url += SOCKET_PATH[1:]
        serving = asyncio.create_task(listener.serve([bound]))
        try:
            yield front
        finally:
            for peer in front.peers:
                await peer.cut()
            listener.should_exit = True
            await serving


@pytest.fixture
async def served(request, serve):  # noqa: F811
    if request.param != "listener":
        yield await serve(request.param)
        return
    async with behind_the_listener(await serve()) as front:
        yield front


@pytest.mark.parametrize("served", ["listener", "websockets", "asgi"], indirect=True)
async def test_a_handshake_may_have_many_cookies_or_a_long_address(served):
    for size in (9_000, 60_000):
        await served.peer("A", additional_headers={"Cookie": "a=" + "x" * size})
    served.url += "?ticket=" + "x" * 9_000
    await served.peer("A")


@pytest.mark.extended
@pytest.mark.parametrize("served", ["listener", "websockets"], indirect=True)
@pytest.mark.parametrize(
    ("headers", "logged"),
    [
        ({"Cookie": "secret" * 11_000}, "over 65536 bytes"),
        ({f"X-{number}": "secret" * 1_000 for number in range(11)}, "over 65536 bytes"),
        ({f"X-{number}": "secret" for number in range(129)}, "too many headers"),
    ],
    ids=["one", "together", "number"],
)
async def test_a_handshake_beyond_the_limits_is_refused_and_logged_once(served, headers, logged, caplog):
    for _ in range(2):
        # The listener answers 400 if it sees the limit passed before the headers have ended.
        with refused_with("431|400"):
            await served.open(additional_headers=headers)
    await until(lambda: logged in caplog.text)
    assert caplog.text.count(logged) == 1
    await served.peer("A")
    assert "secret" not in caplog.text
    assert "Traceback" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("served", ["listener", "websockets"], indirect=True)
async def test_a_message_that_is_too_large_is_logged(served, caplog):
    leaving = await served.peer()
    await leaving.websocket.close(1009)
    await until(served.closed)
    assert "max_message" not in caplog.text
    peer = await served.open()
    assert await peer.ask("connect", token=TOKENS.issue("ann"), data="x" * 140_000) == {"closed": 1009}
    await until(lambda: "max_message" in caplog.text)


async def test_the_environment_variable_of_the_library_wins(serve, monkeypatch):  # noqa: F811
    monkeypatch.setenv("WEBSOCKETS_MAX_LINE_LENGTH", "8192")
    with refused_with("431"):
        await (await serve()).open(additional_headers={"Cookie": "x" * 9_000})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("sent", "logged"),
    [
        (b"GET / HTTP/1.1\r\nCookie: " + b"x" * 66_000, "over 65536 bytes"),
        (b"\x16\x03\x01", "not valid HTTP"),
        (b"GET / HTTP/1.1\r\n", "http_timeout"),
        (b"", None),
    ],
    ids=["long", "tls", "slow", "a check of the port"],
)
async def test_the_listener_logs_the_requests_that_it_refuses(serve, caplog, sent, logged):  # noqa: F811
    async with behind_the_listener(await serve(), http_timeout=600 if len(sent) > 100 else 0.3) as front:
        reader, writer = await asyncio.open_connection("127.0.0.1", front.port)
        writer.write(sent)
        await reader.read(12)
        writer.close()
    refusals = [message for message in caplog.messages if "refused a request" in message]
    assert [logged in each for each in refusals] == ([True] if logged else [])
