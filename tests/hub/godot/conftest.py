"""Headless Godot with the addon of docs/examples/godot, and a hub in another process."""

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.orm import Session

from loadtest.harness.proxy import TcpProxy
from tests.hub.godot.games import EXAMPLE, MAX_WAIT, Game, run_godot
from tests.hub.godot.server import STREAMS
from tests.support.processes import Child
from zzol_relay.embedded import free_port

HERE = Path(__file__).parent


class Server:
    """A running ``server.py``."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self._results = 0

    def run(self, expression: str) -> Any:
        self.child.send(expression)
        self._results += 1
        return json.loads(self.child.wait_for_line("result", MAX_WAIT, self._results).removeprefix("result"))


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because clients see no difference between the servers."""
    return "mariadb"


@pytest.fixture(scope="session")
def project(tmp_path_factory) -> Path:
    """A copy of the example, in which Godot has registered the addon's classes."""
    folder = tmp_path_factory.mktemp("godot") / "project"
    shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns(".godot"))
    shutil.copy(HERE / "driver.gd", folder)
    with run_godot(folder, "--quiet", "--import") as editor:
        assert editor.wait(100) == 0, editor.errors
    return folder


@pytest.fixture
def start_game(project) -> Iterator[Callable[..., Game]]:
    """``start_game(**env)`` starts Godot. The test fails if it prints an unexpected error or warning."""
    games = []
    with contextlib.ExitStack() as exits:

        def start_game(**env: str) -> Game:
            games.append(Game(exits.enter_context(run_godot(project, "--script", "driver.gd", **env))))
            return games[-1]

        yield start_game
        for game in games:
            assert not game.unexpected_errors(), game.program.errors


@pytest.fixture
def game(start_game) -> Game:
    return start_game()


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def proxy(port) -> Iterator[TcpProxy]:
    """The network between Godot and ``port``."""
    with TcpProxy("127.0.0.1", port) as proxy:
        yield proxy


@pytest.fixture
def producer(engine, relay_tables, make_relay):
    return make_relay(engine, STREAMS)


@pytest.fixture
def start(port, database_url, producer, redis_server, run_child) -> Callable[..., Server]:
    """``start(**limits)`` starts a hub on ``port``."""

    def start(**options) -> Server:
        given = {"port": port, "database_url": database_url, "redis_url": redis_server.url}
        child = run_child(HERE / "server.py", json.dumps(given | options))
        child.wait_for_line("ready", MAX_WAIT)
        return Server(child)

    return start


@pytest.fixture
def record(engine, producer) -> Callable[..., None]:
    """``record(channel, 1, 2)`` commits an event for each value."""

    def record(channel, *values):
        with Session(engine) as session, session.begin():
            for value in values:
                producer.record(session, channel, "counted", value)

    return record
