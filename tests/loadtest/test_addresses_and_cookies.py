"""Where players connect, and which cookies they send."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from zzol_relay.loadtest.game.browser import Browser
from zzol_relay.loadtest.target import address_of
from zzol_relay.server.config import load_config

pytestmark = pytest.mark.load


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        *((host, "127.0.0.1") for host in ("*", "", "0.0.0.0", "0", "0.0")),
        *((host, "[::1]") for host in ("::", "::0", "0:0:0:0:0:0:0:0")),
        ("127.0.0.2", "127.0.0.2"),
        ("::1", "[::1]"),
        ("localhost", "localhost"),
    ],
)
def test_only_a_wildcard_host_becomes_the_loopback_address(host, expected):
    config = load_config({"host": host, "port": 8123, "streams": {"room": {}}}, {})
    assert address_of(config) == f"ws://{expected}:8123/connection/websocket"


@pytest.mark.parametrize("value", ["ab/c+d==", '"ab/c+d=="', "plain", '"plain"', r'"a\054b c"', "a%20b@c", ""])
async def test_a_cookie_is_sent_back_as_the_server_has_set_it(value):
    async def log_in(request):
        return web.Response(headers={"Set-Cookie": await request.json()})

    async def echo(request):
        return web.json_response(request.headers["Cookie"])

    app = web.Application()
    app.add_routes([web.post("/login", log_in), web.get("/echo", echo)])
    async with TestServer(app, host="127.0.0.1") as server:
        browser = Browser(f"ws://127.0.0.1:{server.port}/ws", 50)
        try:
            for cookie in (f"node={value}; Path=/; HttpOnly; Secure", "node=other; Path=/admin"):
                await browser.request("POST", "/login", {}, cookie, None)
            assert await browser.request("GET", "/echo", {}, None, None) == f"node={value}"
            assert browser.cookie_header() == {"Cookie": f"node={value}"}
        finally:
            await browser.close()
