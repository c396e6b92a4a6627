"""``with_hub`` serves the HTTP transports, and knows their users by their sessions."""

# ruff: noqa: F811

import json
import signal
import socket

import pytest
from django.conf import settings
from django.db import transaction
from django.test import override_settings

from tests.django.hub_server import Served, orm, serve, site  # noqa: F401 - fixtures
from tests.django.project import logins
from tests.django.project import settings as project_settings
from tests.support.http_clients import connect_command, http_peer, http_session, open_stream, raw_post, status_of
from tests.support.web import answers
from zzol_relay.django import record
from zzol_relay.embedded import free_port
from zzol_relay.hub import CloseCode

pytestmark = pytest.mark.usefixtures("site")

CONNECT = connect_command(None)
SERVER = """
import asyncio, sys, types
from django.core.asgi import get_asgi_application
from zzol_relay.django import with_hub

async def flood(user, client, method, data):
    hub = await app.hub()
    for sent in range(3000):
        if not hub.members("room:B"):
            return sent
        hub.send("room:B", "x" * 10_000)
        await asyncio.sleep(0.001)

app = with_hub(get_asgi_application(), "room", subscribe=lambda user, member: True, rpc=flood)
sys.modules["served"] = types.SimpleNamespace(app=app)
if sys.argv[1] == "daphne":
    from daphne.cli import CommandLineInterface
    CommandLineInterface().run(["--port", sys.argv[2], "served:app"])
else:
    import uvicorn
    uvicorn.run(app, port=int(sys.argv[2]))
"""


@pytest.fixture
async def http():
    async with http_session() as session:
        yield session


@pytest.fixture
def turned_on(site):
    with override_settings(ZZOL_RELAY=[settings.ZZOL_RELAY[0] | {"http_transports": True}]):
        yield


@pytest.mark.extended
async def test_without_the_setting_the_paths_are_the_applications(serve):
    async def application(scope, receive, send):
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 418})
            await send({"type": "http.response.body"})

    assert await status_of(serve(application).port, raw_post("/emulation", "{}")) == 418


async def test_the_cookie_counts_for_our_own_and_trusted_pages(turned_on, serve, http):
    server = serve()
    login = await orm(logins.log_in, "ann")
    partner = "https://app.partner.example"
    for headers, expected in (
        ({"Sec-Fetch-Site": "same-origin"}, "connect"),
        ({"Origin": "https://shop.example", "Host": "shop.example"}, "connect"),
        ({"Origin": partner}, "connect"),
        ({"Sec-Fetch-Site": "cross-site"}, "push"),
        ({}, "push"),
        ({"Origin": "https://evil.example"}, 403),
        ({"Sec-Fetch-Site": "same-origin", "Host": "evil.example"}, 400),
    ):
        stream = await open_stream(http, server.port, "sse", CONNECT, headers={"Cookie": login.cookie, **headers})
        if stream.response.status == 200:
            assert expected in json.loads(await stream.next_message()), headers
            assert stream.response.headers.get("Access-Control-Allow-Origin") == headers.get("Origin")
        else:
            assert stream.response.status == expected
        stream.response.close()


@pytest.mark.extended
async def test_the_paths_are_below_that_of_the_websocket(turned_on, serve, http):
    url = f"http://127.0.0.1:{serve(path='/ws/').port}"
    statuses = [(await http.options(url + path)).status for path in ("/ws/emulation", "/emulation")]
    assert statuses == [204, 404]


@pytest.mark.release
async def test_the_access_log_of_daphne_has_no_token(run_child, sqlite_url, redis_server, http):
    port = free_port()
    env = {"DATABASE_URL": sqlite_url, "REDIS_URL": redis_server.url, "ZZOL_HTTP_TRANSPORTS": "true"}
    child = run_child(SERVER, "daphne", str(port), DJANGO_SETTINGS_MODULE=project_settings.__name__, **env)
    answers(child, port, 60)
    for path in ("/connection/events?token=secret", "/connection/sse?cf_connect=secret", "/orders?page=2"):
        async with http.get(f"http://127.0.0.1:{port}{path}") as response:
            await response.read()
    child.kill(signal.SIGTERM)
    log = "\n".join(child.output())
    assert "secret" not in log + child.errors
    assert '"GET /connection/events?***"' in log
    assert '"GET /orders?page=2"' in log


@pytest.mark.release
@pytest.mark.parametrize(("name", "stop"), [("uvicorn", signal.SIGINT), ("daphne", signal.SIGTERM)])
async def test_a_real_server_drops_a_deaf_client_and_stops(run_child, sqlite_url, redis_server, http, name, stop):
    port = free_port()
    env = {"DATABASE_URL": sqlite_url, "REDIS_URL": redis_server.url, "ZZOL_HTTP_TRANSPORTS": "true"}
    child = run_child(SERVER, name, str(port), DJANGO_SETTINGS_MODULE=project_settings.__name__, **env)
    login = await orm(logins.log_in, "ann")
    answers(child, port, 60)
    headers = {"Cookie": login.cookie, "Sec-Fetch-Site": "same-origin"}
    ann = await http_peer(http, Served(port), "A", transport="sse", user=None, headers=headers)
    await orm(transaction.atomic(record), "room:A", "said", "hello")
    await ann.has("hello")

    with socket.create_connection(("127.0.0.1", port), 30) as deaf:
        commands = CONNECT + '\n{"id": 1, "subscribe": {"channel": "room:B"}}'
        request = raw_post("/connection/http_stream", commands)
        lines = f"Host: 127.0.0.1\r\nSec-Fetch-Site: same-origin\r\nCookie: {login.cookie}"
        deaf.sendall(request.replace(b"Host: x", lines.encode()))
        received = b""
        while b'"subscribe"' not in received:
            received += deaf.recv(1000)
        # The kernel takes a few megabytes, and the hub one.
        assert 100 < (await ann.ask("rpc", method="flood"))["data"] < 1500

    child.kill(stop)
    assert await ann.closed() == CloseCode.SHUTDOWN
    assert child.wait(30) == 0
    assert "Traceback" not in child.errors
