"""The README's commands and programs run as printed and in their order, with the wheel in an empty folder."""

import asyncio
import contextlib
import importlib.metadata
import inspect
import re
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import sqlalchemy
from packaging.requirements import Requirement
from sqlalchemy.orm import Session

from tests.support.dashboard import Visitor
from tests.support.outbox import column, execute
from tests.support.processes import ROOT
from tests.support.streams import entries
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.cli.dashboard import dashboard as dashboard_command
from zzol_relay.embedded import free_port, start_database
from zzol_relay.server.config import load_config

pytestmark = [pytest.mark.docs, pytest.mark.timeout(600)]

README = (ROOT / "README.md").read_text(encoding="utf-8")
BLOCK = re.compile(r"^```(?P<language>\w+)\n(?P<code>.*?)^```", re.MULTILINE | re.DOTALL)
OPENING_EXAMPLE = BLOCK.search(README)[0]
"""A snippet that the reader doesn't save to a file. It has its own test."""
TERMINAL = re.compile(r"In (?:a|the) (second|third) terminal")
SERVERS = {
    "python game.py": "Uvicorn running on",
    "zzol-relay worker": "relay started",
    "zzol-relay dashboard": "http://127.0.0.1:",
}
"""The commands that run until Ctrl-C, and what they print when they are ready."""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    build = (sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder)
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def dependencies(wheel, tmp_path_factory):
    """A folder with the packages that pip would download for the README's command, and with no others."""
    folder = tmp_path_factory.mktemp("dependencies")
    (metadata,) = (each for each in zipfile.Path(wheel).iterdir() if each.name.endswith(".dist-info"))
    extras, others = re.search(r"pip install '\.(\[.*])'(.*)", README).groups()
    wanted = [Requirement(f"zzol-relay{extras}"), *map(Requirement, others.split())]
    seen = set()
    while wanted:
        requirement = wanted.pop()
        if requirement.name == "zzol-relay":
            package = importlib.metadata.PathDistribution(metadata)
        else:
            package = importlib.metadata.distribution(requirement.name)
            link(package, folder)
        for needed in set(map(Requirement, package.requires or ())) - seen:
            if not needed.marker or any(needed.marker.evaluate({"extra": each}) for each in {"", *requirement.extras}):
                seen.add(needed)
                wanted.append(needed)
    return folder


def link(package, folder):
    for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
        if not (folder / name).exists():
            (folder / name).symlink_to(package.locate_file(name))


@pytest.fixture(params=["MariaDB", pytest.param("SQLite", marks=pytest.mark.release)])
def database(request):
    return request.param


@pytest.fixture
def environment(database, dependencies, redis_server, tmp_path_factory):
    """That of a machine with Python and Redis, and with or without a database server."""
    programs = tmp_path_factory.mktemp("programs")
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    for name in ("redis-server", "sh"):
        (programs / name).symlink_to(shutil.which(name))
    path = [programs]
    if database == "MariaDB":
        path += [Path(shutil.which("mariadb-install-db")).parent, "/usr/bin", "/bin"]
    return {
        "PATH": ":".join(map(str, path)),
        "HOME": str(tmp_path_factory.mktemp("home")),
        "LANG": "C.UTF-8",
        "PYTHONPATH": str(dependencies),
        "PIP_CONFIG_FILE": "/dev/null",
        "PIP_NO_INDEX": "1",
    }


class Reader:
    """Saves each program, and types each command into the terminal that the text names."""

    def __init__(self, folder, environment, exits):
        self.printed = {}
        """The output of each command that has ended."""
        self.running = {}
        """The command that runs in each terminal."""
        self.terminals = {
            name: exits.enter_context(Terminal(folder, environment)) for name in ("first", "second", "third")
        }
        self._folder = folder

    def follow(self, text):
        for block in BLOCK.finditer(text):
            if block["language"] == "python":
                name = re.match(r"# (\S+\.py)\n", block["code"])[1]
                (self._folder / name).write_text(block["code"], encoding="utf-8")
            elif block["language"] == "sh":
                terminal = ["first", *TERMINAL.findall(text[: block.start()])][-1]
                for command in block["code"].splitlines():
                    if not command.startswith("make "):
                        self._type(terminal, command)
            else:
                assert block["language"] == "text", f"no test runs this:\n{block[0]}"

    def press_ctrl_c(self, terminal):
        self.printed[self.running.pop(terminal)] = self.terminals[terminal].interrupt()

    def _type(self, terminal, command):
        if terminal in self.running:
            self.press_ctrl_c(terminal)
        ready = next((line for start, line in SERVERS.items() if command.startswith(start)), None)
        if ready is None:
            self.printed[command] = self.terminals[terminal].run(command)
        else:
            self.terminals[terminal].start(command)
            self.terminals[terminal].wait_for(ready)
            self.running[terminal] = command


def test_what_the_run_replaces_or_skips_is_right():
    """The run takes free ports, and has a Redis already."""
    assert f"<http://127.0.0.1:{inspect.signature(dashboard_command).parameters['port'].default}/>" in README
    # The README offers serve --dev while its game runs.
    serve = load_config({"streams": {"room": {}}}, {})
    assert f"127.0.0.1:{serve.port}" not in README
    (package,) = re.findall(r"\|\| pip install (\S+)", README)
    assert f"\n{package}==" in (ROOT / "constraints.txt").read_text()


async def test_the_opening_example_records_and_publishes(page, engine, make_relay, relay_tables, redis_client):
    execute(engine, "CREATE TABLE winner (player VARCHAR(64))")
    relay = make_relay(engine, [Stream(name="room"), Stream(name="live")], start=False)
    readme = page("../README.md")
    readme.names |= {"engine": engine, "relay": relay, "Session": Session, "text": sqlalchemy.text}
    await readme.run()
    async with relay:
        await asyncio.to_thread(readme.names["on_win"])
        await readme.names["on_tap"]()
        await asyncio.to_thread(wait_until, lambda: entries(redis_client, "room"))
    assert column(engine, "SELECT player FROM winner") == ["ann"]
    assert [entry.type for entry in entries(redis_client, "room")] == ["won"]
    assert [entry.type for entry in entries(redis_client, "live")] == ["tapped"]


def test_each_use_works_right_after_the_installation(wheel, environment, database, tmp_path):
    dashboard = Visitor(free_port())
    addresses = {
        "pip install '.[": f"pip install '{wheel}[",
        "8765": str(free_port()),
        "6390": str(free_port()),
        "zzol-relay dashboard": f"zzol-relay dashboard --port {dashboard.port}",
    }
    text = README.replace(OPENING_EXAMPLE, "")
    for printed, own in addresses.items():
        text = text.replace(printed, own)

    with contextlib.ExitStack() as exits:
        if database == "MariaDB":
            # The README offers this in place of SQLite.
            text = text.replace("sqlite:///game.db", shlex.quote(exits.enter_context(start_database("mariadb")).url))
        reader = Reader(tmp_path, environment, exits)
        reader.follow(text)

        worker = reader.terminals["second"]
        worker.wait_for("entry is a dead letter")
        wait_until(lambda: "the mail server is down" in dashboard.get("/consumer-dead-letters").text)
        assert "mail sent" not in worker.output
        dashboard.post("/consumer-dead-letters/act", {"do": "replay-matching", "expected": "1"})
        worker.wait_for(re.search(r"terminal prints `(.*?)`", README)[1])
        for terminal in ("third", "second", "first"):
            reader.press_ctrl_c(terminal)

    shown = [block["code"] for block in BLOCK.finditer(README) if block["language"] == "text"]
    assert reader.printed["python player.py"] == shown[-1]
    (verdict,) = (output for command, output in reader.printed.items() if command.startswith("zzol-relay loadtest"))
    assert "Passed" in verdict
    assert database in verdict
    assert "Traceback" not in reader.printed["python game.py"]
    assert "WARNING" not in reader.printed["zzol-relay worker"]
