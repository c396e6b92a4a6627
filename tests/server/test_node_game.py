"""The game of docs/examples/any-language/game/README.md, played in three browsers while ``serve`` is killed and
Redis is emptied."""

import contextlib
import os
import re

import pytest
import requests
from playwright.async_api import async_playwright, expect

from tests.support.backend import SECRET
from tests.support.browser import launch_options
from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import installed
from tests.support.outbox import column, execute
from tests.support.processes import ROOT
from tests.support.server import Server, line_with, program
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.integration, pytest.mark.release]

GAME = ROOT / "docs/examples/any-language/game"
CDN = re.compile("^https:")
TIMEOUT_MS = 60_000


def test_the_node_game_has_under_200_lines():
    assert sum(len((GAME / name).read_text().splitlines()) for name in ("game.js", "index.html", "relay.toml")) < 200


@ON_ONE_DATABASE
@pytest.mark.timeout(300)
async def test_a_round_outlives_the_server_and_redis(server_env, engine, redis_client, tmp_path):
    port = free_port()
    env = server_env | {"ZZOL_TOKEN_KEY": "", "ZZOL_WEBHOOK_SECRET": SECRET, "ZZOL_BACKEND_SECRET": "b" * 20}
    own = {"PORT": "0", "RELAY_URL": f"http://127.0.0.1:{port}", "ROUND_SECONDS": "3600", "TZ": "Asia/Seoul"}
    library = installed("node_modules/centrifuge/dist/centrifuge.js").read_text() + (
        ";Centrifuge = class extends Centrifuge { constructor(_, options) {"
        f" super('ws://127.0.0.1:{port}/connection/websocket', {{...options, maxReconnectDelay: 1000}}) }} }}"
    )

    async with contextlib.AsyncExitStack() as stack:
        backend = stack.enter_context(program("node", GAME / "game.js", **env, **own))
        (address,) = re.findall(r"http://[\d.:]+", line_with(backend, "http://127"))
        config = (GAME / "relay.toml").read_text().replace("http://127.0.0.1:8080", address)
        # Calls must be in time on a slow machine too.
        (tmp_path / "relay.toml").write_text(config.replace("[backend]", "[backend]\ntimeout = 4"))
        arguments = "--migrate", "--port", str(port), "--config", str(tmp_path / "relay.toml")
        server = stack.enter_context(Server(*arguments, **env))
        playwright = await stack.enter_async_context(async_playwright())
        browser = await stack.enter_async_context(await playwright.chromium.launch(**launch_options()))
        errors = []

        async def player(name, url):
            page = await browser.new_page(viewport={"width": 480, "height": 600})
            page.on("pageerror", lambda error: errors.append(error))
            await page.route(CDN, lambda route: route.fulfill(content_type="text/javascript", body=library))
            await page.goto(url)
            assert await page.evaluate("typeof Centrifuge") == "function", errors
            await page.get_by_label("Name").fill(name)
            await page.keyboard.press("Enter")
            return page

        async def shows(selector, text, *pages):
            for page in pages:
                try:
                    await expect(page.locator(selector)).to_have_text(text, timeout=TIMEOUT_MS)
                except AssertionError as error:
                    error.add_note(f"{await page.inner_text('body')}\n{errors}\n{backend.lines}\n{server.lines}")
                    raise

        ann = await player("ann", address)
        await shows("li span", ["ann: 0"], ann)
        bob = await player("bob", ann.url)
        await shows("li span", ["ann: 0", "bob: 0"], ann, bob)
        await ann.get_by_role("button", name="Start").click()
        for page in (bob, ann, bob):
            await page.get_by_role("button", name="Tap").click(timeout=TIMEOUT_MS)
        await shows("li span", ["bob: 2", "ann: 1"], ann)
        cat = await player("cat", ann.url)
        await shows("li span", ["bob: 2", "ann: 1", "cat: 0"], ann, bob, cat)
        timer = "zzol_outbox_scheduled WHERE event_type = 'ended'"
        assert column(engine, f"SELECT TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), due_at) FROM {timer}")[0] in range(55, 61)

        server.close()
        redis_client.flushall()
        await cat.close()
        execute(engine, "UPDATE " + timer.replace("WHERE", "SET due_at = UTC_TIMESTAMP(6) WHERE"))
        server = stack.enter_context(Server(*arguments, **env))
        await shows("h2", "bob wins with 2 taps", ann, bob)
        await shows("li span", ["bob: 2", "ann: 1", "cat: 0 (left)"], ann, bob)
        assert column(engine, "SELECT CONCAT(winner, taps) FROM game_result") == ["bob2"]

        bob.on("dialog", lambda dialog: dialog.accept("<b>too slow</b>"))
        await bob.locator("li", has_text="ann").get_by_role("button", name="Whisper").click()
        await shows("#note", "bob whispers: <b>too slow</b>", ann)
        await shows("#note", "Send this address to your friends.", bob)
        if folder := os.environ.get("SCREENSHOTS"):
            await ann.screenshot(path=f"{folder}/node-game.png")

        await ann.locator("li", has_text="bob").get_by_role("button", name="Kick").click()
        await shows("#note", "You were kicked.", bob)
        await shows("li span", ["ann: 1", "cat: 0 (left)"], ann)
        redis_client.flushall()
        await shows("#note", re.compile("You were kicked|permission denied"), await player("bob", ann.url))

        for path in ("connect", "subscribe", "rpc", "events"):
            assert requests.post(f"{address}/relay/{path}", json={"events": []}, timeout=30).status_code == 401
        assert not errors
