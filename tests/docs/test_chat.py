"""The chat of docs/examples/chat/README.md, run and broken as the tutorial says."""

import shlex
import shutil

import pytest
from playwright.async_api import expect

from tests.support.node import installed
from tests.support.processes import ROOT
from tests.support.web import answers
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.docs

CHAT = ROOT / "docs" / "examples" / "chat"
FILES = ("app.py", "servers.py", "static/index.html")
SLOW = 60_000


def test_the_chat_is_short():
    assert sum(len((CHAT / name).read_text(encoding="utf-8").splitlines()) for name in FILES) < 120


@pytest.mark.release
@pytest.mark.timeout(240)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_tutorial(browser, run_child, tmp_path):
    shutil.copytree(CHAT, tmp_path, ignore=shutil.ignore_patterns("node_modules"), dirs_exist_ok=True)
    shutil.copytree(installed("node_modules/centrifuge/dist"), tmp_path / "static/node_modules/centrifuge/dist")
    servers = run_child(tmp_path / "servers.py")
    env = dict(word.split("=", 1) for word in shlex.split(servers.wait_for_line("export", 90))[1:])
    said = []

    def uvicorn(port):
        program = f"import os, uvicorn; os.chdir({str(tmp_path)!r}); uvicorn.main()"
        server = run_child(program, "app:app", "--port", str(port), **env)
        answers(server, port, 60)
        return server

    async def enter(name, port):
        page = await browser.new_page()
        await page.goto(f"http://127.0.0.1:{port}/?name={name}")
        await expect(page.locator("output")).to_have_text("online", timeout=SLOW)
        return page

    async def ann_says(text):
        await ann.fill("input", text)
        await ann.click("button")
        await expect(ann.locator("input")).to_have_value("", timeout=SLOW)
        said.append(f"ann: {text}")

    async def both_see_everything():
        for page in (ann, bob):
            await expect(page.locator("li")).to_have_text(said, timeout=SLOW)

    uvicorn(anns_port := free_port())
    bobs_server = uvicorn(bobs_port := free_port())
    ann = await enter("ann", anns_port)
    await ann_says("<b>before</b> Bob came ☕")
    bob = await enter("bob", bobs_port)
    await ann_says("hello")
    await both_see_everything()

    bobs_server.kill()
    await ann_says("while Bob's server is dead")
    uvicorn(bobs_port)
    await both_see_everything()

    # A page that loads the room again replaces its lines.
    for page in (ann, bob):
        await page.locator("li").first.evaluate("line => line.id = 'kept'")
    servers.send("")
    servers.wait_for_line("Redis is stopped", 60)
    await ann_says("while Redis is away")
    servers.send("")
    servers.wait_for_line("Redis is running", 60, 2)
    await ann_says("after Redis came back empty")
    await both_see_everything()
    for page in (ann, bob):
        await expect(page.locator("#kept")).to_have_count(1)
    await bob.reload()
    await both_see_everything()

    await ann.fill("input", "x" * 501)
    await ann.click("button")
    await expect(ann.locator("output")).to_have_text("Write 1 to 500 characters.", timeout=SLOW)
