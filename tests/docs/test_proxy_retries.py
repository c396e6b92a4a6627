"""nginx and HAProxy resend a request that may have reached the application only if its method is safe."""

import re
import socket
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.balancers import WITH_PAGES, balancer
from tests.support.pages import Page
from tests.support.waiting import until
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release]

UNSAFE = ["POST", "PATCH", "PUT", "DELETE", "MOVE"]


@pytest.fixture(params=["nginx", "haproxy"])
def name(request):
    return request.param


@asynccontextmanager
async def backend(failure=None):
    """Yields the port of a server, and the method and body of each request that it has received."""
    received = []

    async def handle(request):
        received.append((request.method, await request.text()))
        if failure == "crash":
            request.transport.close()
        return web.Response(status=503 if failure else 200)

    async with RawTestServer(handle) as server:
        yield server.port, received


async def send(proxy, method, path="/orders", body=None, port=None):
    url = f"https://127.0.0.1:{port or proxy.port}{path}"
    async with aiohttp.ClientSession() as client, client.request(method, url, data=body, ssl=proxy.trust) as response:
        return response.status


@pytest.mark.parametrize("failure", ["crash", "503"])
async def test_only_safe_methods_are_sent_again(name, failure, tmp_path):
    async with backend(failure) as (port, received):
        with balancer(name, tmp_path, [port] * 3, WITH_PAGES[name]) as proxy:
            for method in UNSAFE:
                assert await send(proxy, method) in (502, 503)
            assert received == [(method, "") for method in UNSAFE]
            for route in ({"path": "/ws"}, {"path": "/emulation"}, {"port": proxy.dashboard_port}):
                received.clear()
                await send(proxy, "DELETE", **route)
                assert len(received) <= 1
            await send(proxy, "GET")
            assert received.count(("GET", "")) > 1


async def test_every_method_gets_past_a_stopped_server(name, tmp_path):
    async with backend() as (port, received):
        with balancer(name, tmp_path, [free_port(), free_port(), port], WITH_PAGES[name]) as proxy:
            sent = [(method, "x" * size) for method in UNSAFE for size in (0, 10, 100_000)]
            for method, body in sent:
                assert await send(proxy, method, body=body) == 200
            assert received == sent


@pytest.mark.parametrize("with_pages", [False, True])
async def test_a_put_is_refused_if_its_path_is_closed_or_no_server_is_up(name, with_pages, tmp_path):
    with balancer(name, tmp_path, [free_port()], WITH_PAGES[name] if with_pages else {}) as proxy:
        assert await send(proxy, "PUT") in ((502, 503) if with_pages else (404,))
        assert await send(proxy, "PUT", "/dashboard/") == 404


async def test_access_rules_for_the_pages_apply_to_every_method(name, tmp_path):
    rule = {"nginx": " deny all;", "haproxy": "http-request deny"}[name]
    changes = {old: new + rule for old, new in WITH_PAGES[name].items()}
    async with backend() as (port, _):
        with balancer(name, tmp_path, [port], changes) as proxy:
            for method in ["GET", *UNSAFE]:
                assert await send(proxy, method) == 403, method


async def test_the_private_port_passes_on_every_method(name, tmp_path):
    async with backend() as (port, _):
        with balancer(name, tmp_path, [free_port(), port], {}) as proxy:
            for method in UNSAFE:
                assert await send(proxy, method, port=proxy.dashboard_port) == 200, method


async def test_a_put_with_a_shard_gets_past_that_shards_stopped_server(name, tmp_path):
    async with backend() as (port, received):
        with balancer(name, tmp_path, [free_port(), port], WITH_PAGES[name]) as proxy:
            for shard in range(20):
                assert await send(proxy, "PUT", f"/orders?shard={shard}") == 200
            assert len(received) == 20


async def test_only_a_failed_put_is_logged(name, tmp_path):
    async with backend() as (healthy, _), backend("crash") as (crashing, _):
        with balancer(name, tmp_path, [healthy, crashing], WITH_PAGES[name]) as proxy:
            paths = {await send(proxy, "PUT", path): path for path in ("/first", "/second")}
            await until(lambda: paths[502] in proxy.log)
            assert paths[200] not in proxy.log


async def test_a_put_that_times_out_is_answered_with_504(name, tmp_path):
    setting = {"nginx": "proxy_read_timeout", "haproxy": "timeout server"}[name]
    changes = WITH_PAGES[name] | {f"{setting} 60s": f"{setting} 200ms"}
    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        balancer(name, tmp_path, [hung.getsockname()[1]], changes) as proxy,
    ):
        assert await send(proxy, "PUT") == 504


async def test_nginx_resends_a_put_only_for_a_route_with_its_own_location(tmp_path):
    (location,) = re.findall(r"(?s)```nginx\n(location /profile .*?)```", Page("deploy/README.md").text)
    changes = {old: location + new for old, new in WITH_PAGES["nginx"].items()}
    async with backend("crash") as (port, received):
        with balancer("nginx", tmp_path, [port] * 3, changes) as proxy:
            await send(proxy, "PUT", "/profile", body="profile")
            await send(proxy, "PUT", "/orders", body="order")
    assert received == [("PUT", "profile")] * 3 + [("PUT", "order")]
