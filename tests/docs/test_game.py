"""The dice game of docs/tutorials/game.md and game-tests.md, built, played, tested, loaded and repaired with their
commands."""

import os
import re
import signal
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.outbox import column
from tests.support.pages import Page
from tests.support.processes import ROOT
from tests.support.project import Project
from tests.support.waiting import wait_until
from tests.support.web import answers
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.docs

SLOW = 60_000
WITH_A_TEST_CLIENT = """
import pytest
from fastapi.testclient import TestClient

from game.app import app

{fixture}

@pytest.mark.parametrize("name", ["ann", "bob"])
def test_a_player_gets_a_token(client, name):
    assert client.post(f"/rooms/red/players/{{name}}").json()["token"]
"""


@pytest.fixture
def port():
    return free_port()


def block(page, language):
    return re.search(rf"```{language}\n(.*?)```", page.text, re.DOTALL)[1]


@pytest.fixture
def servers(engine, redis_server, port):
    url = engine.url.set(drivername="mysql+asyncmy").render_as_string(hide_password=False)
    return {
        "mysql+asyncmy://app:secret@127.0.0.1/game": url,
        "redis://127.0.0.1:6379/0": redis_server.url,
        "8000": str(port),
    }


@pytest.fixture
def first_page(tmp_path, servers, run_child):
    """The project with only the files of the first page."""
    project = Project(tmp_path, Page("tutorials/game.md", servers), run_child)
    project.run("alembic init")
    project.page.write_programs(tmp_path)
    project.install_libraries()
    (tmp_path / "static/index.html").write_text(block(project.page, "html"))
    return project


def go_on_to_the_second_page(project, servers):
    page = Page("tutorials/game-tests.md", servers)
    project.go_on_to(page)
    page.write_programs(project.folder)
    (project.folder / "pytest.ini").write_text(block(page, "ini"))
    (project.folder / "static/page.ts").write_text((ROOT / "docs/examples/guides/page.ts").read_text())
    index = project.folder / "static/index.html"
    (compiled,) = re.findall(r"`(<script .*?)`", page.text)
    before, inline, _ = index.read_text().partition('<script type="module">')
    assert inline
    index.write_text(before + compiled)


@pytest.fixture
def project(first_page, servers):
    go_on_to_the_second_page(first_page, servers)
    return first_page


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.asyncio(loop_scope="module")
async def test_the_guide(first_page, servers, browser, engine, port):
    project = first_page

    def ranking_is_complete():
        scores = column(engine, "SELECT SUM(score) FROM seat")
        return column(engine, "SELECT SUM(points) FROM ranking") == scores

    async def roll():
        await bob.click("#cheer")
        await expect(ann.locator("output")).to_contain_text("bob cheered", timeout=SLOW)
        await bob.click("#roll")
        await expect(ann.locator("output")).to_contain_text("bob rolled", timeout=SLOW)
        (score,) = column(engine, "SELECT score FROM seat WHERE player = 'bob'")
        await expect(ann.locator("li")).to_have_text(["ann: 0", f"bob: {score}"], timeout=SLOW)

    def stop(worker):
        worker.kill(signal.SIGTERM)
        assert worker.wait(60) == 0, worker.errors

    for command in ("zzol-relay migrate", "alembic revision", "alembic upgrade"):
        project.run(command)
    answers(project.start("uvicorn"), port, 60)
    context = await browser.new_context(base_url=f"http://127.0.0.1:{port}")
    ann, bob = await context.new_page(), await context.new_page()
    for page, name in ((ann, "ann"), (bob, "bob")):
        await page.goto(f"/?player={name}")
        await expect(page.locator("ul")).to_contain_text(f"{name}: 0", timeout=SLOW)
    await roll()
    await ann.screenshot(path=project.folder / "dice.png")

    go_on_to_the_second_page(project, servers)
    worker = project.start("zzol-relay worker")
    assert "5 passed in" in project.run("pytest", "-p", "no:django", with_variables=False)
    assert project.compile_page() == ""
    wait_until(ranking_is_complete, 60)
    # The next roll is played with the compiled page.
    for page in (ann, bob):
        await page.reload()
        await expect(page.locator("script[src='page.js']")).to_have_count(1)
        await expect(page.locator("li")).to_have_count(2, timeout=SLOW)

    load = project.run("zzol-relay loadtest players.py --target", "--rooms", "2", "--seconds", "3", "--patience", "30")
    assert re.search(r"^roll +[1-9]", load, re.MULTILINE), load
    assert "\nPassed: nothing was lost" in load
    assert "outbox" not in load.partition("Not checked")[2]
    wait_until(ranking_is_complete, 60)
    stop(worker)

    consumer = project.folder / "game/consumers.py"
    correct = consumer.read_text()
    consumer.write_text(correct.replace("event.data.points", "event.data.pints"))
    worker = project.start("ZZOL_MAX_ATTEMPTS=1")
    await roll()
    wait_until(lambda: "AttributeError" in project.run("zzol-relay dead-letters list"), 60)
    stop(worker)
    assert not ranking_is_complete()
    await bob.goto("/relay/")
    await bob.fill("[name=password]", "only-for-a-first-try")
    await bob.press("[name=password]", "Enter")
    await expect(bob.locator("body")).to_contain_text("ranking", timeout=SLOW)

    consumer.write_text(correct)
    worker = project.start("zzol-relay worker")
    project.run("zzol-relay dead-letters replay")
    wait_until(ranking_is_complete, 60)
    stop(worker)


@pytest.mark.release
@pytest.mark.timeout(300)
def test_the_page_does_not_compile_after_a_rename_in_python(project):
    events, inputs = project.folder / "game/db.py", project.folder / "game/app.py"
    events.write_text(events.read_text().replace("points: int", "pips: int"))
    inputs.write_text(inputs.read_text().replace('Literal["cheer"]', 'Literal["clap"]'))

    field, move = re.findall(r"^static/page\.ts.*", project.compile_page(), re.MULTILINE)

    assert "'points' does not exist on type 'Rolled'" in field
    assert '"cheer"' in move


@pytest.mark.release
@pytest.mark.timeout(600)
def test_the_game_survives_the_standard_faults(project, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    project.run("alembic revision")

    load = project.run("zzol-relay loadtest players.py --setup", "--seconds", "16", "--rooms", "2", "--patience", "15")

    assert "The game survived 4 faults. check() passed." in load


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.skipif(version("starlette").startswith("0."), reason="its TestClient needs httpx in place of httpx2")
def test_the_fixture_with_a_test_client_serves_several_tests(project):
    (fixture,) = [code for _, code in Page("reference/testing-reference.md")._snippets if "TestClient" in code]
    (project.folder / "test_routes.py").write_text(WITH_A_TEST_CLIENT.format(fixture=fixture))
    # The guide's conftest.py would start servers of its own.
    (project.folder / "conftest.py").unlink()
    for command in ("zzol-relay migrate", "alembic revision", "alembic upgrade"):
        project.run(command)

    assert "2 passed in" in project.run("pytest", "-p", "no:django", "test_routes.py")


def test_the_first_page_has_five_files():
    page = Page("tutorials/game.md")
    assert len(page.programs) + len(re.findall(r"(?m)^```(html|js|ts)$", page.text)) == 5


def test_the_player_has_at_most_30_lines():
    assert len(Page("tutorials/game-tests.md").programs["players.py"].splitlines()) <= 30
