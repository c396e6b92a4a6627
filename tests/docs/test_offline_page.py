"""The server of docs/clients/offline.md, with the page's app in Node and a mock push service."""

import asyncio
import json
import re
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import ANY

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as MockServer
from websockets.asyncio.server import serve

from tests.support.node import node_env
from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.waiting import until
from zzol_relay import migrate
from zzol_relay.testing import pass_time

pytestmark = [pytest.mark.docs, pytest.mark.slow, pytest.mark.timeout(180)]

PAGE = Page("clients/offline.md")
TIMEOUT = 50


class Device:
    """One run of the app."""

    def __init__(self, process):
        self._process = process
        self.shown = []

    async def _read(self):
        line = (await asyncio.wait_for(self._process.stdout.readline(), TIMEOUT)).decode().strip()
        assert line, "the app has ended"
        if line.startswith("shown "):
            self.shown.append(line.removeprefix("shown "))
        return line

    async def shows(self, *notices):
        """Wait for the last of the notices, and check all that this run has shown."""
        while notices[-1] not in self.shown:
            await self._read()
        assert self.shown == list(notices)

    async def is_subscribed(self):
        while await self._read() != "saved":
            pass

    async def call(self, *method_and_arguments):
        self._process.stdin.write(json.dumps(method_and_arguments).encode() + b"\n")
        while not (line := await self._read()).startswith(("done", "refused")):
            pass
        return line


@pytest.fixture
async def push_service(monkeypatch):
    service = SimpleNamespace(requests=[], statuses=[])

    async def receive(request):
        service.requests.append(await request.json())
        return web.Response(status=service.statuses.pop(0) if service.statuses else 200, headers={"Retry-After": "600"})

    app = web.Application()
    app.router.add_post("/", receive)
    async with MockServer(app, host="127.0.0.1") as server:
        monkeypatch.setenv("PUSH_URL", str(server.make_url("/")))
        yield service


@pytest.fixture
async def game(engine, redis_server, push_service, long_timeouts, monkeypatch, tmp_path):
    url = engine.url.set(drivername="mysql+asyncmy").render_as_string(hide_password=False)
    servers = {"ZZOL_DATABASE_URL": url, "ZZOL_REDIS_URL": redis_server.url, "GAME_KEY": "k" * 32}
    for name, value in (long_timeouts | servers).items():
        monkeypatch.setenv(name, value)
    names = {}
    exec(PAGE.programs["notices.py"], names)
    game = SimpleNamespace(**names)
    migrate(engine)
    game.unseen.create(engine)
    (app,) = re.findall(r"```js\n(.*?)```", PAGE.text, re.DOTALL)
    (tmp_path / "app.js").write_text(app + Path(__file__).with_name("notices_device.js").read_text())

    async def send(user, *texts):
        async with game.sessions.begin() as session:
            for text in texts:
                await game.notify(session, user, text)

    @asynccontextmanager
    async def opened(user, device="phone"):
        """Start the app, and a hub that remembers nothing."""
        hub = game.hub
        async with hub, serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options) as server:
            address = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            arguments = (tmp_path / "app.js", address, user, game.token_for(user), tmp_path / f"{user}-{device}")
            pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
            process = await asyncio.create_subprocess_exec("node", *arguments, env=node_env(), **pipes)
            try:
                yield Device(process)
            finally:
                process.kill()
                await process.communicate()

    game.send, game.opened = send, opened
    async with game.relay:
        yield game
    await game.engine.dispose()


async def test_each_device_gets_what_it_missed_once_and_in_order(game, redis_client):
    async with game.opened("ann") as phone:
        await game.send("ann", "1")
        await phone.shows("1")
    await game.send("ann", "2", "3")
    await game.send("bob", "not hers")
    await pass_time(game.relay, "1d", timeout=TIMEOUT)
    redis_client.flushall()

    async with game.opened("ann") as phone:
        await phone.shows("2", "3")
        await game.send("ann", "4")
        await phone.shows("2", "3", "4")
        await phone.call("disconnect")
        await game.send("ann", "in the background")
        await phone.call("connect")
        await phone.shows("2", "3", "4", "in the background")
    async with game.opened("ann", "tablet") as tablet:
        await tablet.shows("1", "2", "3", "4", "in the background")


async def test_the_app_is_told_if_notices_are_gone_and_gets_the_rest(game, engine):
    async with game.opened("ann") as phone:
        await phone.is_subscribed()
        await game.send("ann", "seen")
        await phone.shows("seen")
    await game.send("ann", "deleted", "kept")
    await until(lambda: set(column(engine, "SELECT status FROM zzol_outbox_event")) == {"PUBLISHED"})
    execute(engine, "DELETE FROM zzol_outbox_event WHERE channel = 'notices:ann' AND sequence < 3")
    for device in ("phone", "tablet"):
        async with game.opened("ann", device) as app:
            await app.shows("gone", "kept")

    many = [str(number) for number in range(201)]
    await game.send("ann", *many)
    await until(lambda: set(column(engine, "SELECT status FROM zzol_outbox_event")) == {"PUBLISHED"})
    async with game.opened("ann") as phone:
        await phone.shows("gone", *many[1:])
        # All 200 are acknowledged, although the rate limit wouldn't allow a call for each.
        await until(lambda: len(column(engine, "SELECT id FROM unseen")) <= 4)
    await game.send("ann", "next")
    async with game.opened("ann") as phone:
        await phone.shows("next")


async def test_only_an_unacknowledged_notice_leads_to_a_push_message(game, engine, push_service):
    game.relay.now()
    async with game.opened("ann") as phone:
        await game.send("ann", "seen")
        await phone.shows("seen")
        await until(lambda: not column(engine, "SELECT id FROM unseen"))
        await game.send("bob", "outbid")
        (bobs,) = column(engine, "SELECT id FROM unseen")
        assert await phone.call("rpc", "seen", [bobs]) == "done"
        assert await phone.call("rpc", "seen", [{}]) == "refused Send a list of IDs."
    assert column(engine, "SELECT channel FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL") == ["push:bob"]
    await pass_time(game.relay, "1h", timeout=TIMEOUT)
    assert push_service.requests == [{"user": "bob", "id": bobs, "text": "outbid", "expires_at": ANY}]
    assert column(engine, "SELECT id FROM unseen") == []


async def test_an_acknowledgment_after_the_timer_still_prevents_the_push_message(game, engine, push_service):
    game.relay.pauses.pause("consumer", "push", reason="to fire the timer first", force=True)
    await until(game.relay.paused)
    await game.send("ann", "outbid")
    (delay,) = column(engine, "SELECT TIMESTAMPDIFF(SECOND, created_at, due_at) FROM zzol_outbox_scheduled")
    assert delay == 30
    execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = created_at")
    await until(lambda: column(engine, "SELECT 1 FROM zzol_outbox_event WHERE channel = 'push:ann'"))
    async with game.opened("ann") as phone:
        await phone.shows("outbid")
        await until(lambda: not column(engine, "SELECT id FROM unseen"))
    game.relay.pauses.resume("consumer", "push")
    await until(lambda: column(engine, "SELECT 1 FROM zzol_inbox_event"))
    assert push_service.requests == []


@pytest.mark.parametrize(
    ("statuses", "requests"),
    [([410], 1), ([404], 1), ([429, 503], 3), ([503] * 9, 6)],
    ids=["removed", "unknown", "busy", "stale"],
)
async def test_a_push_message_is_retried_only_while_that_can_help(game, engine, push_service, statuses, requests):
    push_service.statuses += statuses
    due = game.relay.now() + timedelta(seconds=30)
    await game.send("ann", "your turn")
    await pass_time(game.relay, "2h", timeout=TIMEOUT)
    assert len(push_service.requests) == requests
    expires_at = datetime.fromisoformat(push_service.requests[0]["expires_at"])
    assert timedelta(hours=1) <= expires_at - due < timedelta(hours=1, seconds=TIMEOUT)
    assert column(engine, "SELECT id FROM unseen") == []
