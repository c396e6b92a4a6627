"""``zzol-relay loadtest --run`` with a backend that has no relay, such as the game of
docs/examples/any-language/game/README.md."""

import os
import re
import shutil
import subprocess
import sys
import uuid
from pathlib import Path
from unittest.mock import Mock

import orjson
import pytest
from sqlalchemy import NullPool, create_engine, make_url

from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import node_env
from tests.support.processes import ROOT
from tests.support.waiting import wait_until
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.embedded import free_port
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.game.private.commands import Command, answers_as_backend
from zzol_relay.loadtest.game.private.guard import Guard
from zzol_relay.loadtest.game.private.variables import Addresses
from zzol_relay.loadtest.sql.logins import add_user, logins_of

pytestmark = [pytest.mark.load, pytest.mark.slow, pytest.mark.timeout(300)]

BACKEND = """\
import http.server, os, signal, sys
import pymysql

def log_in():
    host, port, database, user, password = (
        os.environ[f"ZZOLTEST_DB_{part}"] for part in ("HOST", "PORT", "DATABASE", "USERNAME", "PASSWORD")
    )
    pymysql.connect(host=host, port=int(port), database=database, user=user, password=password).close()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if "logs-in" in sys.argv and self.path == "/health":
            log_in()
        self.send_error(404)

if "listens" not in sys.argv:
    log_in()
    print("ready")
    signal.pause()
server = http.server.HTTPServer(("127.0.0.1", int(os.environ["ZZOLTEST_BACKEND_PORT"])), Handler)
print("ready")
server.serve_forever()
"""
"""Like PHP, it keeps no connection."""


@pytest.mark.release
def test_the_command_of_the_manual_finds_a_timer_in_the_memory_of_the_node_game(tmp_path):
    page = (ROOT / "docs/examples/any-language/game/README.md").read_text()
    (command,) = [block for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) if "zzol-relay loadtest" in block]
    (mistake,) = re.findall(r"```js\n(setTimeout.*?)\n```", page)
    game = shutil.copytree(ROOT / "docs/examples/any-language/game", tmp_path / "game")
    planted, count = re.subn(r'await sql\("CALL zzol_record_after.*', mistake, (game / "game.js").read_text())
    assert count == 1
    (game / "game.js").write_text(planted)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = node_env() | {"PATH": path, "ZZOL_CONSUMER_LEASE": "2"}

    shorter = f"{command.rstrip()} --seconds 20 --players 2 --json"
    done = subprocess.run(["sh", "-c", shorter], cwd=game, env=env, capture_output=True, text=True, timeout=280)

    assert done.returncode == 1, done.stderr
    report = orjson.loads(done.stdout)
    assert re.search(r"\d+ rounds have never ended", report["check"]["error"]), done.stderr
    first, *others = (fault["kind"] for fault in report["faults"])
    assert (first, set(others)) == (
        "kill-backend",
        {"kill-busy-worker", "kill-instance", "redis-down", "mysql-restart"},
    )
    # The headline would name each flaw of the deliveries first.
    assert "Failed: check() reported" in done.stderr
    # Players who have not seen the game work again give up 35 seconds after the last fault.
    assert report["seconds"] < report["faults"][-1]["over"] + 34, done.stderr


class ReadyCommand(Command):
    """The guard's time begins when the program is ready, so that it can be 0 on a slow machine too."""

    def start(self):
        super().start()
        if self.backend_port is None:
            wait_until(lambda: "ready" in self.log.read_text())
        return self


@pytest.fixture
def start(database_url, tmp_path):
    """Starts ``BACKEND`` with these arguments, as the load test does."""
    (tmp_path / "backend.py").write_text(BACKEND)
    database = Database(database_url, Settings())
    user = f"u{uuid.uuid4().hex[:12]}"
    add_user(database, user)
    addresses = Addresses(make_url(database_url), "", free_port()).with_user(user)
    commands = []

    def start(arguments, seconds, after_a_migration=False):
        if after_a_migration:
            create_engine(addresses.database, poolclass=NullPool).connect().close()
            wait_until(lambda: logins_of(database, user) == (1, 0))
        command = ReadyCommand(f"{sys.executable} {tmp_path}/backend.py {arguments}", addresses.environment(), "/ws")
        commands.append(command)
        without_relays = Mock(instances=list)
        guard = Guard(database, without_relays, redis_port=0, backend_port=addresses.backend_port, seconds=seconds)
        guard.start(command, user=user)
        return command

    yield start
    for command in commands:
        command.stop()
    database.engine.dispose()


@ON_ONE_DATABASE
def test_a_backend_that_keeps_no_connection_is_accepted_and_waited_for_after_a_kill(start):
    backend = start("listens logs-in", seconds=60)
    backend.kill()
    assert not answers_as_backend(backend.backend_port)
    backend.start()
    assert answers_as_backend(backend.backend_port)


@ON_ONE_DATABASE
def test_a_backend_that_does_not_use_the_private_database_is_refused(start):
    with pytest.raises(PlanError, match="did not log in to the temporary database"):
        start("listens", seconds=0)


@ON_ONE_DATABASE
def test_the_login_of_a_migration_before_the_backend_is_no_proof(start):
    with pytest.raises(PlanError, match="did not log in to the temporary database"):
        start("listens", seconds=0.5, after_a_migration=True)


@ON_ONE_DATABASE
def test_a_worker_without_a_relay_is_refused_although_it_has_logged_in(start):
    with pytest.raises(PlanError, match="each must start a relay"):
        start("", seconds=0)


def test_the_variables_of_a_game_are_left_alone(monkeypatch):
    monkeypatch.setenv("DB_HOST", "its own")
    addresses = Addresses(make_url("mysql://zzol:secret@127.0.0.1:3307/zzol"), "redis://127.0.0.1:6380", 8081)
    changed = dict(addresses.with_server(8001).environment().items() - os.environ.items())
    others = {name for name in changed if not name.startswith("ZZOLTEST_")}
    assert others <= {"ZZOL_DATABASE_URL", "ZZOL_REDIS_URL", "PYTHONUNBUFFERED"}
    assert changed["ZZOLTEST_SERVER_URL"] == "http://127.0.0.1:8001"
