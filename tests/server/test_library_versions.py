"""With a version of uvicorn or websockets that we do not know, shortcuts go, and guards stay or are missed aloud."""

import pytest
import uvicorn
import websockets.version
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from websockets.asyncio.connection import Connection
from websockets.protocol import Protocol

from tests.hub.conftest import serve  # noqa: F401
from tests.server.raw_http import NoHub
from tests.support.http_clients import http_peer, http_session
from tests.support.hub import add
from zzol_relay import ConfigurationError
from zzol_relay.hub import CloseCode
from zzol_relay.hub.wire import websockets_shortcuts
from zzol_relay.server.listener import Listener
from zzol_relay.server.socket_response import SocketResponse


def untested(caplog):
    return {each.library for each in caplog.records if "not tested with" in each.message}


@pytest.mark.extended
@pytest.mark.parametrize("adapter", ["listener", "websockets"])
async def test_an_unknown_websockets_makes_and_reads_all_frames(serve, redis_client, monkeypatch, caplog, adapter):  # noqa: F811
    monkeypatch.setattr(websockets.version, "version", "17.99")
    monkeypatch.delattr(websockets_shortcuts, "_expects_a_frame")
    sent = []
    send_text = Protocol.send_text
    monkeypatch.setattr(
        Protocol, "send_text", lambda self, data, *rest: sent.append(data) or send_text(self, data, *rest)
    )
    served = await serve(adapter, frames_per_second=1, frames_burst=50)
    peer = await served.peer("A")
    add(redis_client, "A", "hello")
    await peer.has("hello")
    assert any(b"hello" in each for each in sent)
    assert untested(caplog) == {"websockets 17.99"}
    peer.websocket.transport.write(b"\x89\x80\0\0\0\0" * 1000)
    assert await peer.closed() == CloseCode.FLOOD


async def test_a_websockets_without_the_hook_of_a_guard_is_refused(serve, monkeypatch):  # noqa: F811
    served = await serve("asgi")
    monkeypatch.delattr(Connection, "send_data")
    with pytest.raises(ConfigurationError, match=r"websockets .* lacks send_data.*pip install"):
        _ = served.hub.websocket_options


@pytest.mark.extended
async def test_an_unknown_uvicorn_keeps_its_sockets(serve, redis_client, monkeypatch, caplog):  # noqa: F811
    monkeypatch.setattr(uvicorn, "__version__", "99.0.0")
    async with http_session() as http:
        served = await serve("listener", settings={"http_transports": True})
        peer = await http_peer(http, served, "A")
        add(redis_client, "A", 1)
        await peer.has(1)
        (client,) = served.hub.clients
        assert not isinstance(client.connection.response, SocketResponse)
    assert untested(caplog) == {"uvicorn 99.0.0"}


async def test_a_uvicorn_without_the_hook_of_a_guard_is_refused(monkeypatch):
    monkeypatch.delattr(HttpToolsProtocol, "on_response_complete")
    with pytest.raises(ConfigurationError, match=r"uvicorn .* lacks on_response_complete.*pip install"):
        Listener(None, NoHub(), http_timeout=600, local_pages=False)


@pytest.mark.extended
async def test_the_installed_versions_are_known(serve, caplog):  # noqa: F811
    """If this fails after an update, run tests/server and tests/hub, and then raise ``newest`` of that library."""
    await (await serve("listener")).peer()
    assert "not tested with" not in caplog.text
