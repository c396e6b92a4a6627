"""The plugin in a team's own run of pytest: with players, freezegun, xdist, and tests that fail in a transaction."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.processes import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(300), ON_ONE_DATABASE]

CONFTEST = """
import os
from types import SimpleNamespace

import pytest

from zzol_relay import Stream

pytest_plugins = ["zzol_relay.testing.plugin"]

@pytest.fixture
def zzol_streams():
    return [Stream(name="room", groups=True)]
"""
ON_OUR_SERVERS = """
@pytest.fixture(scope="session")
def zzol_database():
    return SimpleNamespace(url=os.environ["DATABASE"])

@pytest.fixture(scope="session")
def zzol_redis():
    return SimpleNamespace(url=os.environ["REDIS"])
"""
GAME = """
from contextlib import asynccontextmanager
from datetime import timedelta

from fastapi import FastAPI
from sqlalchemy import create_engine

from zzol_relay import Relay, migrate
from zzol_relay.hub import RefusedError, Tokens

@pytest.fixture(scope="session")
def game(zzol_database, zzol_redis):
    migrate(zzol_database.url)
    engine = create_engine(zzol_database.url)
    yield Relay(engine, [Stream(name="room", groups=True)], redis_url=zzol_redis.url, worker=False), engine
    engine.dispose()

@pytest.fixture(scope="session")
def zzol_app(game):
    relay, engine = game
    tokens = Tokens({"first": "k" * 32})

    @relay.consumer("rounds", stream="room", types=["expired"])
    def end_round(session, event):
        relay.record(session, event.channel, "ended")

    def on_move(member, move):
        if move != "begin":
            raise RefusedError("no such move", 400)
        with relay.begin(engine) as connection:
            relay.record(connection, member.channel, "begun", {"by": member.user})
            relay.record(connection, member.channel, "expired", at=timedelta(hours=1))

    hub = relay.hub("room", tokens=tokens, publish=on_move)

    @asynccontextmanager
    async def lifespan(app):
        async with relay, hub:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/login/{name}")
    def login(name: str):
        return tokens.issue(name, allow=["room"])

    app.router.add_websocket_route("/ws", hub.asgi)
    return app
"""
WITH_PLAYERS = """
import pytest
from freezegun import freeze_time

from zzol_relay.hub import RefusedError
from zzol_relay.testing import pass_time

on_the_loop = pytest.mark.asyncio(loop_scope="session")

async def sit_down(players):
    for player in players:
        room = player.room.setdefault("name", player.name)
        await player.enter(f"room:{room}", await player.request("POST", f"/login/{player.name}"))
    return players

async def play_a_round(zzol_players, relay):
    ann, bob = await sit_down(zzol_players(2, patience=50))
    await bob.disconnect()
    await ann.publish("begin")
    await pass_time(relay, 3600, timeout=50)
    await ann.wait_for("ended")
    assert await bob.reconnect()
    assert await bob.wait_for("begun") == {"by": ann.name}
    await bob.wait_for("ended")

@on_the_loop
async def test_a_player_comes_back(zzol_players, game):
    await play_a_round(zzol_players, game[0])

@on_the_loop
@freeze_time("2020-02-02")
async def test_under_a_frozen_clock(zzol_players, game):
    await play_a_round(zzol_players, game[0])

@on_the_loop
async def test_refusals(zzol_players):
    (ann,) = await sit_down(zzol_players(1, patience=50))
    with pytest.raises(RefusedError, match="no such move"):
        await ann.publish("cheat")
    with pytest.raises(RefusedError, match="Check the token and the channel"):
        await ann.subscribe("vault:A")
    await ann.publish("begin")
    await ann.wait_for("begun")

@on_the_loop
async def test_a_wrong_path(zzol_players):
    with pytest.raises(ConnectionError, match="Pass the path of your hub"):
        await zzol_players(1, path="/socket", patience=0.2)[0].enter("room:A")

@pytest.mark.asyncio
async def test_another_loop(zzol_players):
    with pytest.raises(RuntimeError, match="loop_scope"):
        zzol_players(1)
"""
WATCHING = """
@on_the_loop
async def test_watching(zzol_players):
    (ann,) = await sit_down(zzol_players(1, patience=50))
    with pytest.raises(TypeError, match="not 'async def'"):
        ann.watch(sit_down)
    ann.watch(lambda data: data["no such field"])
    await ann.publish("begin")
    await ann.wait_for("begun")
"""
FROZEN = """
import asyncio
from datetime import date

import pytest
from freezegun import freeze_time

from zzol_relay.testing import run_consumers

@pytest.fixture
def frozen():
    with freeze_time("2020-02-02"):
        yield

def handle_one(relay, engine):
    days = []
    relay.consumer("days", stream="room")(lambda session, event: days.append(str(date.today())))
    with relay.begin(engine) as connection:
        relay.record(connection, "room:A", "moved")
    asyncio.run(run_consumers(relay, timeout=30))
    return days

@freeze_time("2020-02-02")
def test_frozen_after_the_relay_is_made(zzol_relay, zzol_engine):
    assert handle_one(zzol_relay, zzol_engine) == ["2020-02-02"]

def test_frozen_before_the_relay_is_made(frozen, zzol_relay, zzol_engine):
    assert handle_one(zzol_relay, zzol_engine) == ["2020-02-02"]

@freeze_time("2020-02-02")
def test_the_timeout_holds(zzol_relay, zzol_engine):
    zzol_relay.consumer("echo", stream="room")(lambda session, event: zzol_relay.record(session, "room:A", "again"))
    with zzol_relay.begin(zzol_engine) as connection:
        zzol_relay.record(connection, "room:A", "moved")
    with pytest.raises(AssertionError, match="not done after 0.2 s"):
        asyncio.run(run_consumers(zzol_relay, timeout=0.2))
"""
FAILING = """
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

@pytest.mark.parametrize("case", ["our engine fails", "next", "its own engine fails", "last"])
def test_it(zzol_relay, zzol_engine, case):
    session = Session(create_engine(zzol_engine.url) if "own" in case else zzol_engine)
    assert zzol_relay.record_now(session, "room:A", "moved").sequence == 1
    assert "fails" not in case
    session.commit()
"""
NAMING = """
import pytest

from tests.support.waiting import wait_until
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.rules import EffectiveSettings
from zzol_relay.base.effective_settings.sql import read_effective_settings

@pytest.fixture(scope="session")
def zzol_settings():
    return {"retention": "30d", "heartbeat_interval": 0.1}

@pytest.mark.parametrize("turn", [1, 2])
def test_it(zzol_relay, monkeypatch, turn):
    monkeypatch.setattr("zzol_relay.base.effective_settings.rules.STORE_AFTER_SECONDS", 0)
    database = process_of(zzol_relay).database
    assert read_effective_settings(database, zzol_relay.settings) == EffectiveSettings([], [], {})
    zzol_relay.start()
    wait_until(lambda: "retention" in read_effective_settings(database, zzol_relay.settings).stored)
"""
BEFORE_LOOP_SCOPE = """
import pytest
import pytest_asyncio

pytest_asyncio.fixture = lambda function=None, **options: pytest.fixture(function, **options)
"""
WITH_AND_WITHOUT_PLAYERS = """
def test_without(zzol_streams):
    assert zzol_streams

def test_with(zzol_players):
    assert zzol_players
"""
NOTING_ITS_STATE = """
from contextlib import asynccontextmanager

import pytest
from starlette.applications import Starlette

pytest_plugins = ["zzol_relay.testing.plugin"]

@asynccontextmanager
async def lifespan(app):
    app.state.is_running = True
    yield
    app.state.is_running = False

@pytest.fixture(scope="session")
def zzol_app():
    app = Starlette(lifespan=lifespan)
    app.state.is_running = False
    return app
"""
WITH_AN_AUTOUSE_FIXTURE = """
import pytest

@pytest.fixture(autouse=True)
def was_running(zzol_app, {fixtures}):
    return zzol_app.state.is_running

@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("turn", [1, 2])
async def test_it(zzol_players, zzol_app, was_running, turn):
    assert (was_running, zzol_app.state.is_running) == ({was_running}, True)
"""


@pytest.fixture
def run_pytest(tmp_path, database_url, redis_server):
    def run(conftest, tests, *options):
        (tmp_path / "conftest.py").write_text(conftest)
        (tmp_path / "test_game.py").write_text(tests)
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:django", "--timeout", "45", *options],
            cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False,
            env={**os.environ, "PYTHONPATH": str(ROOT), "DATABASE": database_url, "REDIS": redis_server.url},
        )  # fmt: skip
        return done.stdout + done.stderr

    return run


@pytest.mark.release
def test_players_in_two_processes_of_xdist_with_private_servers(run_pytest):
    output = run_pytest(CONFTEST + GAME, WITH_PLAYERS, "-n", "2")
    assert re.search(r"^5 passed", output, re.MULTILINE), output


@pytest.mark.release
@pytest.mark.parametrize(("fixtures", "was_running"), [("", True), ("zzol_reset", False)])
def test_the_application_starts_before_a_tests_fixtures_unless_they_reset_it(run_pytest, fixtures, was_running):
    output = run_pytest(NOTING_ITS_STATE, WITH_AN_AUTOUSE_FIXTURE.format(fixtures=fixtures, was_running=was_running))
    assert re.search(r"^2 passed", output, re.MULTILINE), output


@pytest.mark.release
def test_an_application_that_does_not_start_shows_its_error(run_pytest):
    game = GAME.replace("async with relay, hub:", "async with relay, hub, no_such_thing:")
    output = run_pytest(CONFTEST + ON_OUR_SERVERS + game, WITH_PLAYERS, "-k", "refusals")
    assert ("has not started" in output, "NameError" in output) == (True, True), output


@pytest.mark.release
def test_an_error_of_what_a_player_watches_is_raised_after_the_test(run_pytest):
    output = run_pytest(CONFTEST + ON_OUR_SERVERS + GAME, WITH_PLAYERS + WATCHING, "-k", "watching")
    assert re.search(r"^1 passed, .*1 error", output, re.MULTILINE), output
    assert "KeyError: 'no such field'" in output


@pytest.mark.release
def test_consumers_run_under_freezegun_and_see_its_date(run_pytest):
    output = run_pytest(CONFTEST + ON_OUR_SERVERS, FROZEN)
    assert re.search(r"^3 passed", output, re.MULTILINE), output


@pytest.mark.release
def test_a_test_that_fails_in_a_transaction_harms_no_other(run_pytest):
    output = run_pytest(CONFTEST + ON_OUR_SERVERS, FAILING)
    assert re.search(r"^2 failed, 2 passed(, \d+ warnings?)? in", output, re.MULTILINE), output


@pytest.mark.release
def test_a_test_inherits_no_stored_or_running_values(run_pytest):
    output = run_pytest(CONFTEST + ON_OUR_SERVERS, NAMING)
    assert re.search(r"^2 passed", output, re.MULTILINE), output


@pytest.mark.release
def test_only_players_need_a_recent_pytest_asyncio(run_pytest):
    output = run_pytest(BEFORE_LOOP_SCOPE + CONFTEST, WITH_AND_WITHOUT_PLAYERS)
    assert re.search(r"^1 passed, .*1 error", output, re.MULTILINE), output
    assert "zzol_players needs pytest-asyncio 0.24 or later" in output
