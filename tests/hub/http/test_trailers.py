"""A proxy deletes or sets headers, but passes trailers on. So a trailer must never count as a header."""

import asyncio

import pytest

from tests.support.http_clients import UVICORN_PASSES_TRAILERS, connect_command, status_of
from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay.hub import Backend, Grant

CHUNKED = b"Transfer-Encoding: chunked\r\n"
TRAILERS = b"X-User: admin\r\nX-Real-IP: 192.0.2.1\r\nCookie: session=1\r\n"
ROUTES = ["POST /connection/http_stream", "POST /connection/sse", "GET /connection/events?channel=room:A"]


def head(route, fields=CHUNKED):
    return b"%b HTTP/1.1\r\nHost: x\r\nSec-Fetch-Site: same-origin\r\n%b\r\n" % (route.encode(), fields)


def body(trailers=b""):
    commands = connect_command(None).encode()
    return b"%x\r\n%b\r\n0\r\n%b\r\n" % (len(commands), commands, trailers)


async def status_with_late_body(port, route):
    """The application has begun when the body comes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(head(route, b"Expect: 100-continue\r\n" + CHUNKED))
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        writer.write(body(TRAILERS))
        return int((await reader.readline()).split()[1])
    finally:
        writer.close()


@pytest.fixture
async def site():
    async with Site().running() as site:
        site.answers["connect"] = {"result": {"user": "ann", "allow": ["room"]}}
        headers = ["X-User", "X-Real-IP", "Cookie"]
        backend = Backend(secret="s" * 20, connect=site.url("connect"), headers=headers, timeout=30)
        site.options = {"backend": backend, "tokens": None, "command_timeout": 60}
        site.passed = lambda: {name: site.seen[-1].headers[name] for name in headers if name in site.seen[-1].headers}
        yield site


async def test_serve_drops_them_and_keeps_all_headers(serve_http, site):
    server = await serve_http(**site.options)
    for route in ROUTES:
        assert await status_of(server.port, head(route, CHUNKED + b"X-User: ann\r\n") + body(TRAILERS)) == 200
        assert site.passed() == {"X-User": "ann"}
        assert await status_with_late_body(server.port, route) == 200
        assert site.passed() == {}


@pytest.mark.extended
@pytest.mark.skipif(not UVICORN_PASSES_TRAILERS, reason="this uvicorn drops trailers")
async def test_under_another_server_a_field_that_may_be_one_is_refused_if_it_matters(serve_http, site):
    server = await serve_http("asgi", **site.options)
    for route in ROUTES:
        assert await status_of(server.port, head(route) + body(TRAILERS)) == 411
        assert await status_with_late_body(server.port, route) == 411
    assert site.seen == []
    for route in ROUTES:
        fields = b"X-User: ann\r\n" + CHUNKED + b"X-Other: 1\r\n"
        assert await status_of(server.port, head(route, fields) + body()) == 200
        assert site.passed() == {"X-User": "ann"}


@pytest.mark.extended
@pytest.mark.parametrize("adapter", ["listener", "asgi"])
async def test_a_websocket_has_none(serve_http, site, adapter):
    server = await serve_http(adapter, **site.options)
    upgrade = (
        b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    )
    path = "/" if adapter == "asgi" else "/connection/websocket"
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(head(f"GET {path}", upgrade) + b"0\r\n%b\r\n" % TRAILERS)
    assert b" 101 " in await reader.readline()
    commands = connect_command(None).encode()
    writer.write(bytes([0x81, 0x80 + len(commands), 0, 0, 0, 0]) + commands)
    await until(lambda: site.seen, 30)
    writer.close()
    assert site.passed() == {}


async def test_identify_is_not_asked_because_it_may_read_any_field(serve_http):
    server = await serve_http("asgi")
    asked = []

    async def identify(client):
        asked.append(client)
        return Grant("admin")

    fields = [(b"transfer-encoding", b"chunked"), (b"x-login", b"admin")]
    scope = {"type": "http", "method": "POST", "path": "/connection/sse", "headers": fields}
    received = asyncio.Queue()
    received.put_nowait({"type": "http.request", "body": connect_command(None).encode()})
    sent = asyncio.Queue()
    serving = asyncio.create_task(server.hub.http(scope, received.get, sent.put, identify=identify))
    status = (await sent.get())["status"]
    received.put_nowait({"type": "http.disconnect"})
    await serving
    assert (status, asked) == (411, [])
