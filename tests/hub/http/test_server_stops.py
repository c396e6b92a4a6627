"""A web server can stop without a signal, and with clients that do not read. No client may keep it from ending."""

import asyncio
import signal
import socket

import pytest
import uvicorn
from fastapi import FastAPI, WebSocket

from tests.support import event_source
from tests.support.http_clients import connect_command, http_peer, raw_post, running_app
from tests.support.hub import Served
from tests.support.waiting import until
from tests.support.web import answers
from zzol_relay.embedded import free_port
from zzol_relay.hub import CloseCode
from zzol_relay.hub.http import response
from zzol_relay.hub.wire import asgi, asgi_server

PROGRAM = """
import contextlib, os, sys, types, warnings
from fastapi import FastAPI
from zzol_relay import Relay, Stream

relay = Relay(os.environ["DATABASE_URL"], [Stream(name="room")], worker=False, redis_timeout=30, http_transports=True)
hub = relay.hub("room", tokens=None)

@contextlib.asynccontextmanager
async def lifespan(app):
    async with relay, hub:
        yield
    print("the application has stopped", flush=True)

app = FastAPI(lifespan=lifespan)
app.mount("/realtime", hub.http)
sys.modules["served"] = types.SimpleNamespace(app=app)
from gunicorn.app.wsgiapp import run
run()
"""


class Running:
    """uvicorn as users run it: without ``timeout_graceful_shutdown``."""

    def __init__(self, served, app=None, **options):
        if app is None:
            app = FastAPI()
            # It hides the server's own ``send`` and ``receive``.
            app.middleware("http")(lambda request, call_next: call_next(request))
            app.mount("/", served.hub.http)
        self.server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None, **options))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        self.port = self.listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    async def __aenter__(self):
        self.task = asyncio.create_task(self.server.serve([self.listener]))
        await until(lambda: self.server.started, 30)
        return self

    async def __aexit__(self, *error):
        self.server.should_exit = self.server.force_exit = True
        await self.task

    async def ends(self):
        await until(self.task.done, 30)


@pytest.mark.extended
@pytest.mark.parametrize("parser", ["httptools", "h11"])
async def test_uvicorn_ends_after_its_last_request_and_other_servers_keep_their_clients(serve_http, http, parser):
    served = await serve_http("asgi", tokens=None)
    staying = await http_peer(http, served, "A", user=None)
    async with Running(served, http=parser, limit_max_requests=1) as running, event_source.listeners() as listen:
        page = await listen(running.url, "room:A")
        await page.gets("zzol:subscribed")
        peer = await http_peer(http, Served(served.relay, served.hub, running.port), user=None)
        await http.get(running.url + "/other")
        await running.ends()
        assert await peer.closed() == CloseCode.SHUTDOWN
        assert (await page.ended(), b"the server restarts\nretry: " in page.text) == ([], True)
    served.hub.send("room:A", "still here")
    await staying.has("still here")


async def test_an_open_dashboard_does_not_keep_uvicorn(serve_http, http, sqlite_engine, make_relay):
    relay = await asyncio.to_thread(make_relay, sqlite_engine, start=False)
    async with Running(None, relay.dashboard(no_auth=True)) as running:
        updates = await http.get(running.url + "/live")
        assert (await updates.content.readany()).startswith(b"data: ")
        running.server.should_exit = True
        await running.ends()


EVENTS = b"GET /connection/events?channel=room:A HTTP/1.1\r\nHost: x\r\n\r\n"
SUBSCRIBE = connect_command(None) + '\n{"id":1,"subscribe":{"channel":"room:A"}}'
HANDSHAKE = (
    b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("sent", "size", "parser"),
    [
        (EVENTS, 1_000_000, "httptools"),
        (EVENTS, 1_000_000, "h11"),
        (EVENTS + b"GET /behind HTTP/1.1\r\nHost: x\r\n\r\n", 1_000_000, "httptools"),
        (raw_post("/connection/sse", SUBSCRIBE), 1_000_000, "httptools"),
        (EVENTS, 50_000, "httptools"),
        (HANDSHAKE, 1_000_000, "httptools"),
    ],
    ids=["events", "h11", "pipelined", "sse", "all is in the server's buffer", "websocket"],
)
async def test_the_socket_of_a_client_that_does_not_read_is_closed(serve_http, monkeypatch, sent, size, parser):
    monkeypatch.setattr(response, "CLOSE_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(asgi, "_CLOSE_TIMEOUT_SECONDS", 0.2)
    served = await serve_http("asgi", tokens=None, max_buffered=200_000)
    app = FastAPI()

    @app.websocket("/")
    async def endpoint(websocket: WebSocket):
        await served.hub.asgi(websocket)

    app.mount("/", served.hub.http)
    async with Running(served, app, http=parser) as running:
        with socket.socket() as deaf:
            deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            deaf.connect(("127.0.0.1", running.port))
            deaf.sendall(sent)
            if sent is HANDSHAKE:
                await until(lambda: len(served.hub), 30)
                deaf.sendall(bytes([0x81, 0x80 + len(SUBSCRIBE), 0, 0, 0, 0]) + SUBSCRIBE.encode())
            await until(lambda: served.hub.members("room:A"), 30)
            for _ in range(size // 10_000):
                served.hub.send("room:A", "x" * 10_000)
                await asyncio.sleep(0.001)
            await served.hub.drain()
            await until(lambda: not running.server.server_state.connections, 30)
            running.server.should_exit = True
            await running.ends()


@pytest.mark.extended
async def test_a_uvicorn_that_we_do_not_understand_is_reported_once(serve_http, http, monkeypatch, caplog):
    monkeypatch.setattr(asgi_server, "_is_a_server", lambda candidate: False)
    served = await serve_http("listener", tokens=None)
    async with running_app(served.hub.http) as url, event_source.listeners() as listen:
        for _ in range(2):
            await (await listen(url, "room:A")).gets("zzol:subscribed")
    assert caplog.text.count("--timeout-graceful-shutdown") == 1


@pytest.mark.extended
@pytest.mark.parametrize("worker", ["uvicorn.workers.UvicornWorker", "asgi"])
async def test_gunicorn_replaces_a_worker_that_has_a_page(run_child, sqlite_url, redis_server, http, worker):
    port = free_port()
    # With these limits, gunicorn never ends a worker by force.
    options = f"-b 127.0.0.1:{port} -k {worker} --max-requests 3 --timeout 600 --graceful-timeout 600 served:app"
    child = run_child(PROGRAM, *options.split(), DATABASE_URL=sqlite_url, ZZOL_REDIS_URL=redis_server.url)
    await asyncio.to_thread(answers, child, port)
    async with event_source.listeners() as listen:
        page = await listen(f"http://127.0.0.1:{port}/realtime", "room:A")
        await page.gets("zzol:subscribed")
        for _ in range(3):
            await http.get(f"http://127.0.0.1:{port}/other", headers={"Connection": "close"})
        assert await page.ended() == []
        await asyncio.to_thread(child.wait_for_line, "the application has stopped", 60)
        again = await listen(f"http://127.0.0.1:{port}/realtime", "room:A", id=page.parser.last_event_id)
        await again.gets("zzol:subscribed")
        child.kill(signal.SIGTERM)
        assert await asyncio.to_thread(child.wait, 60) == 0
