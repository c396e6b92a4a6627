"""The hub uses parts of the websockets library that are not documented. The files that use them name them.

If this fails after an update of the library, check ``zzol_relay/hub/wire/websockets*.py`` before you
raise ``newest`` in ``zzol_relay/hub/wire/libraries.py``.
"""

import asyncio
import contextvars
import gc
import socket
import struct
import weakref
from importlib.metadata import version

import pytest
from websockets.asyncio.server import serve as listen
from websockets.frames import Frame, Opcode

from tests.support.hub import TOKENS, Peer, add
from tests.support.waiting import MAX_WAIT, until
from zzol_relay.hub import CloseCode

pytestmark = pytest.mark.newest

OLDER = tuple(map(int, version("websockets").split(".")[:2])) < (17, 4)
PING, FIRST_PART, NEXT_PART = (kind + b"\x80\0\0\0\0" for kind in (b"\x89", b"\x01", b"\x00"))


@pytest.mark.extended
async def test_with_compression_the_library_makes_the_frames(serve, redis_client):
    server = await serve("deflate")
    peer = await server.peer("A", compression="deflate")
    assert peer.websocket.protocol.extensions
    add(redis_client, "A", "a" * 70_000, "ü")
    await peer.has("a" * 70_000, "ü")


@pytest.mark.extended
async def test_whole_messages_do_not_overtake_one_that_came_in_parts(serve):
    got: list[int] = []
    server = await serve(send=lambda client, data: got.append(data))
    peer = await server.peer()

    def whole(number):
        return Frame(Opcode.TEXT, b'{"send":{"data":%d}}' % number)

    def write(*frames):
        peer.websocket.transport.write(b"".join(frame.serialize(mask=True) for frame in frames))

    begin = Frame(Opcode.TEXT, b'{"send":{"data":', fin=False)
    write(whole(1), begin, Frame(Opcode.PING, b""), Frame(Opcode.CONT, b"2}}"), whole(3), begin)
    await until(lambda: len(got) == 3)
    write(Frame(Opcode.CONT, b"4}}"), whole(5))
    await until(lambda: len(got) == 5)
    write(whole(6))
    await until(lambda: len(got) == 6)
    assert got == [1, 2, 3, 4, 5, 6]


@pytest.mark.extended
async def test_a_read_with_one_whole_message_needs_no_parser_and_a_part_of_a_frame_is_none(serve, monkeypatch):
    got: list[object] = []
    server = await serve(send=lambda client, data: got.append(data))
    await server.peer()
    websocket, parsed = server.hub.clients[0].connection.websocket, []
    parse = websocket.protocol.receive_data
    monkeypatch.setattr(websocket.protocol, "receive_data", lambda data: (parsed.append(data), parse(data)))

    def frame(data, opcode=Opcode.TEXT):
        return Frame(opcode, b'{"send":{"data":"%b"}}' % data.encode()).serialize(mask=True)

    texts = ["ü", "x" * 105, "x" * 106, "x" * 5000]
    for text in texts:
        websocket.data_received(frame(text))
    assert (got, parsed) == (texts, [])

    # The content of this ping is a frame too. The library has taken the header, so its buffer is empty.
    inner = frame("smuggled")
    for part in (bytes((0x89, 0x80 | len(inner), 0, 0, 0, 0)), inner, frame("a") + frame("b"), frame("c")[:2]):
        websocket.data_received(part)
    websocket.data_received(frame("c")[2:])
    parsed.clear()
    websocket.data_received(frame("d", Opcode.BINARY))
    assert (got, parsed) == ([*texts, "a", "b", "c", "d"], [])


@pytest.mark.extended
async def test_single_messages_count_as_frames(serve):
    server = await serve(frames_burst=10, frames_per_second=0.001)
    peer = await server.peer()
    for _ in range(10):
        server.hub.clients[0].connection.websocket.data_received(Frame(Opcode.TEXT, b"{}").serialize(mask=True))
    assert (await peer.closed(), server.refused()) == (CloseCode.FLOOD, ["frames"])


@pytest.mark.extended
@pytest.mark.parametrize("with_options", [True, False])
async def test_a_handler_may_read_first_and_its_context_reaches_the_callbacks(with_options, serve):
    tenant = contextvars.ContextVar[object]("tenant")
    hub = (await serve(rpc=lambda client, method, data: tenant.get())).hub

    async def handler(websocket):
        tenant.set(await websocket.recv())
        await hub.websocket_handler(websocket)

    async with listen(handler, "127.0.0.1", 0, **(hub.websocket_options if with_options else {})) as server:
        peer = await Peer.open(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await peer.websocket.send("acme")
        assert "client" in await peer.ask("connect", token=TOKENS.issue("ann"))
        assert await peer.ask("rpc", method="who") == {"data": "acme"}
        await peer.cut()


@pytest.mark.extended
@pytest.mark.parametrize("how", ["goodbye", "cut", "reset", "by the server"])
async def test_a_closed_connection_is_freed_without_a_garbage_collection(how, serve, request):
    server = await serve()
    gc.disable()
    request.addfinalizer(gc.enable)
    peer = await server.peer("A")
    protocol = weakref.ref(server.hub.clients[0].connection.websocket.protocol)
    if how == "goodbye":
        await peer.websocket.close()
    elif how == "by the server":
        server.hub.clients[0].disconnect()
    else:
        linger = struct.pack("ii", how == "reset", 0)
        peer.websocket.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        await peer.cut()
    await until(lambda: protocol() is None)


@pytest.mark.extended
async def test_an_unfinished_handshake_times_out(serve):
    server = await serve(handshake_timeout=0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    assert await asyncio.wait_for(reader.read(), MAX_WAIT) == b""
    writer.close()


@pytest.mark.extended
@pytest.mark.parametrize("flood", [PING * 20_000, FIRST_PART + NEXT_PART * 20_000], ids=["pings", "fragments"])
async def test_a_flood_of_frames_closes_only_its_client(flood, serve, redis_client):
    server = await serve()
    good, bad = await server.peer("A"), await server.peer("A")
    bad.websocket.transport.write(flood)
    assert await bad.closed() == CloseCode.FLOOD
    assert server.refused() == ["frames"]
    add(redis_client, "A", 1)
    await good.has(1)


@pytest.mark.extended
@pytest.mark.skipif(
    OLDER,
    reason="older versions take a message of any number of parts",
)
async def test_a_message_with_too_many_parts_causes_no_error_in_the_server(serve, caplog):
    server = await serve(frames_burst=20_000)
    peer = await server.peer("A")
    peer.websocket.transport.write(FIRST_PART + NEXT_PART * 10_000)
    assert await peer.closed() == CloseCode.TOO_BIG
    await until(server.closed, 30)
    assert "connection handler failed" not in caplog.text
