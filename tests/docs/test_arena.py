"""The game in docs/examples/arena, with the commands of its README: in a browser, and under faults."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection

import pytest
from playwright.async_api import expect

from tests.support.processes import ROOT
from tests.support.waiting import until
from tests.support.web import answers, has_logged_a_traceback, request
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release, pytest.mark.timeout(300)]

ARENA = ROOT / "docs/examples/arena"
SLOW = 60_000
PHONE = {"viewport": {"width": 390, "height": 760}, "has_touch": True, "is_mobile": True}


class Tab:
    """A user's page, with all that it has requested and received."""

    def __init__(self, page, user):
        self.page = page
        self.user = user
        self.received = []
        self.ship = None
        self.errors = []
        self.urls = []
        page.on("pageerror", lambda error: self.errors.append(error))
        page.on("request", lambda sent: self.urls.append(sent.url))
        page.on("websocket", lambda socket: socket.on("framereceived", self._receive))

    async def sees(self, condition):
        await until(lambda: self.ship and condition(self.ship), timeout=SLOW / 1000)

    def _receive(self, message):
        self.received.append(message)
        for line in message.splitlines():
            match json.loads(line):
                case {"push": {"pub": {"data": {"frame": {"ships": ships}}}}}:
                    self.ship = next((ship for ship in ships if ship["name"] == self.user), None)


async def center_of(tab, selector):
    box = await tab.page.locator(selector).bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def steer_with_keys(tab):
    start = tab.ship["x"]
    await tab.page.keyboard.down("ArrowLeft")
    await tab.sees(lambda ship: ship["x"] < start)
    await tab.page.keyboard.press("Space")
    await tab.sees(lambda ship: ship["charge"] < 100 or ship["stunned"])
    await tab.page.keyboard.up("ArrowLeft")


async def steer_with_fingers(tab):
    start = tab.ship["y"]
    device = await tab.page.context.new_cdp_session(tab.page)
    thumb = {"id": 0, "x": 100, "y": 560}

    async def touch(kind, *points):
        await device.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": list(points)})

    await touch("touchStart", thumb | {"y": 620})
    await touch("touchMove", thumb)
    await tab.sees(lambda ship: ship["y"] < start)
    await touch("touchStart", thumb, {"id": 1, "x": 320, "y": 690})
    await tab.sees(lambda ship: ship["charge"] < 100 or ship["stunned"])
    await touch("touchEnd")


@pytest.mark.asyncio(loop_scope="module")
async def test_a_match_on_a_desktop_and_a_phone(run_child, browser, tmp_path):
    port = free_port()
    url = f"http://127.0.0.1:{port}/"
    server = run_child(ARENA / "run.py", "--port", str(port), ARENA_SECONDS="20")
    answers(server, port)
    ann = Tab(await browser.new_page(), "ann")
    bob = Tab(await browser.new_page(**PHONE), "bob")
    for tab in (ann, bob):
        await tab.page.goto(url)
        assert await center_of(tab, "dialog") == pytest.approx(await center_of(tab, "canvas"), abs=1)
        await tab.page.fill("input", tab.user.title())
    await asyncio.gather(ann.page.click("#play"), bob.page.tap("#play"))
    await asyncio.gather(ann.sees(bool), bob.sees(bool))
    await asyncio.gather(steer_with_keys(ann), steer_with_fingers(bob))
    await ann.page.screenshot(path=tmp_path / "arena-desktop.png")
    await bob.page.screenshot(path=tmp_path / "arena-phone.png")

    # Bob is away until the match has ended, and one of the two processes crashes.
    await bob.page.goto(url + "style.css")
    os.kill(int(re.search(r"Started server process \[(\d+)]", server.errors)[1]), signal.SIGKILL)
    await expect(ann.page.locator("#scores")).not_to_contain_text("bob", timeout=SLOW)
    await ann.page.screenshot(path=tmp_path / "arena-bob-has-left.png")
    ending = re.compile("win|draw")
    await expect(ann.page.locator("h2")).to_have_text(ending, timeout=SLOW)
    await bob.page.goto(url)
    await expect(bob.page.locator("h2")).to_have_text(ending, timeout=SLOW)
    scores = [sorted(await tab.page.locator("#scores li").all_text_contents()) for tab in (ann, bob)]
    assert scores[0] == scores[1]
    for tab in (ann, bob):
        await expect(tab.page.locator("tbody tr")).to_have_count(2, timeout=SLOW)
        await tab.page.screenshot(path=tmp_path / f"arena-result-{tab.user}.png")
        assert not re.search("seed|armed_at", "".join(tab.received))
        assert all(requested.startswith(url) for requested in tab.urls)
        assert tab.errors == []

    seats = await asyncio.gather(*(asyncio.to_thread(request, port, f"/lobby/guest-{number}") for number in range(16)))
    assert list(Counter(seat["channel"] for _, seat in seats).values()) == [8, 8]
    assert request(port, "/lobby/Bot")[0] == 422
    await ann.page.click("#play")
    await expect(ann.page.locator("#scores")).to_contain_text("Bot", timeout=SLOW)

    server.kill(signal.SIGINT)
    assert server.wait() == 0
    assert not has_logged_a_traceback(server), server.errors


def test_the_arena_has_database_timeouts_and_probes(run_child, engine, redis_server):
    port = free_port()
    program = f"""
import sys; sys.path.insert(0, {str(ARENA)!r})
import db, uvicorn
db.create_tables()
with db.engine.connect() as connection:
    assert connection.exec_driver_sql("SELECT @@wait_timeout").scalar() == 60
uvicorn.run("app:app", port={port})
"""
    probe_port = free_port()
    urls = {"ZZOL_DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    answers(run_child(program, ARENA_KEY="k" * 32, ARENA_PROBE_PORT=str(probe_port), **urls), port)
    with closing(HTTPConnection("127.0.0.1", probe_port, timeout=30)) as probe:
        probe.request("GET", "/live")
        assert probe.getresponse().status == 200


@pytest.fixture
def loadtest(tmp_path):
    """``loadtest(options)`` runs the README's command in a copy of the game, with these in place of its fault."""
    shutil.copytree(ARENA, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    command = re.search(r"(zzol-relay loadtest .*?)--fault standard", (ARENA / "README.md").read_text(), re.DOTALL)[1]
    env = os.environ | {
        "PATH": os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"],
        "ARENA_SECONDS": "3",
        "ARENA_KEY": "k" * 32,
        "ZZOL_CONSUMER_LEASE": "3",
    }

    def run(options):
        line = f"exec {command} --seed 1 {options} 2>&1"
        done = subprocess.run(line, shell=True, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=280)
        return done.returncode, " ".join(done.stdout.split())

    return run


@pytest.mark.parametrize("fault", ["standard", "rolling-restart@4"])
def test_the_arena_survives_faults_on_two_servers(loadtest, fault):
    code, report = loadtest(f"--seconds 12 --fault {fault}")

    assert code == 0, report
    assert "The game survived" in report
    assert "check() passed" in report


@pytest.mark.parametrize(
    ("file", "right", "wrong", "message"),
    [
        ("app.py", "view=rules.view", "view=lambda state: state", "has got hidden state"),
        ("results.py", "matches += 1", "matches += 2", "the leaderboard is not the sum"),
    ],
    ids=["leak", "leaderboard"],
)
def test_the_players_fail_a_broken_arena(loadtest, tmp_path, file, right, wrong, message):
    (tmp_path / file).write_text((ARENA / file).read_text().replace(right, wrong))

    code, report = loadtest("--seconds 2")

    assert code == 1, report
    assert message in report
