"""Twelve official clients: in Node, Chromium and Python; the newest and the oldest; with JSON and Protobuf."""

import contextlib
import json
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright
from sqlalchemy.orm import Session
from websockets.exceptions import ConnectionClosed
from websockets.sync.server import serve

from loadtest.harness.proxy import TcpProxy
from tests.hub.sdk.clients import MAX_WAIT, Client, Clients
from tests.hub.sdk.server import STREAMS
from tests.support.browser import launch_options
from tests.support.node import installed, node_env
from tests.support.processes import Child
from tests.support.waiting import wait_until
from zzol_relay.embedded import free_port
from zzol_relay.embedded.process import ChildProcess

HERE = Path(__file__).parent


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because clients see no difference between the servers."""
    return "mariadb"


@pytest.fixture(scope="module")
def _drivers() -> Iterator[tuple[Clients, str]]:
    """The clients, and the origin of the browser's pages."""
    clients = Clients()

    def accept(control):
        clients.append(client := Client(control.request.path[1:], control))
        with contextlib.suppress(ConnectionClosed):
            client.listen()

    def empty_page(control, request):
        return None if "Upgrade" in request.headers else control.respond(200, "")

    with contextlib.ExitStack() as exits:
        server = serve(accept, "127.0.0.1", 0, process_request=empty_page, compression=None, ping_interval=None)
        threading.Thread(target=exits.enter_context(server).serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.socket.getsockname()[1]}"
        browser = exits.enter_context(sync_playwright()).chromium.launch(**launch_options())
        exits.callback(browser.close)
        for age, library in (("newest", "centrifuge"), ("oldest", "centrifuge-oldest")):
            env = node_env() | {"no_proxy": "*"}
            if age == "oldest":
                env["PYTHONPATH"] = str(installed("python-oldest"))
            for command in (
                ["node", f"{HERE}/driver.js", library, f"ws://{address}/node-{age}"],
                [sys.executable, f"{HERE}/driver.py", f"ws://{address}/python-{age}"],
            ):
                exits.callback(ChildProcess(command, env=env).end)
            for kind, bundle in (("json", "centrifuge.js"), ("protobuf", "centrifuge.protobuf.js")):
                page = browser.new_page()
                page.goto(f"http://{address}/")
                page.add_script_tag(path=installed(f"node_modules/{library}/dist/{bundle}"))
                page.add_script_tag(path=HERE / "driver.js")
                page.evaluate("url => drive(Centrifuge, WebSocket, url)", f"ws://{address}/chromium-{age}-{kind}")
        wait_until(lambda: len(clients) == 12, MAX_WAIT)
        yield Clients(sorted(clients, key=lambda client: client.name)), f"http://{address}"


@pytest.fixture
def clients(_drivers, start, proxy) -> Iterator[Clients]:
    """All clients, not connected yet. They leave before the servers stop."""
    clients, _ = _drivers
    for client in clients:
        client.events.clear()
    yield clients
    proxy.heal()
    clients.do("close")


@pytest.fixture
def port() -> int:
    """A free TCP port."""
    return free_port()


@pytest.fixture
def proxy(port) -> Iterator[TcpProxy]:
    """The network between the clients and ``port``."""
    with TcpProxy("127.0.0.1", port) as proxy:
        yield proxy


@pytest.fixture
def start(_drivers, port, database_url, relay_tables, redis_server, run_child) -> Iterator[Callable[..., Child]]:
    """``start(**limits)`` starts an instance of server.py on ``port``. The test fails if it logs a bug."""
    servers = []

    def start(**options) -> Child:
        given = {"port": port, "database_url": database_url, "redis_url": redis_server.url, "origin": _drivers[1]}
        servers.append(run_child(HERE / "server.py", json.dumps(given | options)))
        servers[-1].wait_for_line("ready", MAX_WAIT)
        return servers[-1]

    yield start
    for server in servers:
        print(server.lines[-30:], server.errors)
        assert "zzol_relay/hub/" not in server.errors


@pytest.fixture
def record(engine, relay_tables, make_relay) -> Callable[..., None]:
    """``record(channel, 1, 2)`` commits an event for each value, as another process of the application would."""
    relay = make_relay(engine, STREAMS)

    def record(channel, *values):
        with Session(engine) as session, session.begin():
            for value in values:
                relay.record(session, channel, "counted", value)

    return record
