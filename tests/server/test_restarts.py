"""Servers are killed, restarted and upgraded under load. Official clients get every event once and in order."""

import contextlib
import functools
import json
import random
import re
import shutil
import signal
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests
from sqlalchemy import inspect, text
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.processes import ROOT
from tests.support.server import Server, program, token
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.outbox.sql.procedures import VERSION

pytestmark = [pytest.mark.integration, pytest.mark.release, ON_ONE_DATABASE, pytest.mark.timeout(300)]

CONFIG = "poller_lease = 1\nclaim_lease = 3\nrecovery_interval = 0.5\n[streams.room]\nshards = 2"
CHANNELS = ["room:A", "room:B", "room:D"]
CLIENTS = 4


class Load:
    """Three writers on the same channels: SQL, Python and HTTP. The first two roll a tenth of their events back."""

    def __init__(self, engine, relay, addresses: Path) -> None:
        self._engine, self._relay, self._addresses = engine, relay, addresses
        self._servers: tuple[Server, ...] = ()
        self._stop, self._give_up = threading.Event(), threading.Event()
        self.written = {"sql": 0, "python": 0, "http": 0}

    def use(self, *servers: Server) -> None:
        self._servers = servers
        new = self._addresses.with_suffix(".new")
        new.write_text(json.dumps([server.socket_url for server in servers]))
        new.replace(self._addresses)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """At the end, it checks what the clients got."""
        script = Path(__file__).with_name("subscribers.js")
        self._relay.start()
        with (
            program("node", script, self._addresses, token(allow=["room"]), *CHANNELS) as self._clients,
            ThreadPoolExecutor() as threads,
        ):
            self._clients.wait_for_line("fresh", 60, CLIENTS * len(CHANNELS))
            self._writers = [threads.submit(self._write, kind) for kind in self.written]
            try:
                self.goes_on()
                yield
                self._stop.set()
                for writer in self._writers:
                    writer.result(60)
            finally:
                self._stop.set()
                self._give_up.set()
            self._clients.wait_for_line("event", 60, CLIENTS * sum(self.written.values()))
            self._check()

    def goes_on(self) -> None:
        """Wait until every client has a new event of every writer."""
        wanted = {kind: count + 20 for kind, count in self.written.items()}
        for kind, n in wanted.items():
            for client in range(CLIENTS):
                line = f"event {client} {CHANNELS[n % len(CHANNELS)]} {kind} {n}"
                wait_until(functools.partial(self._has, line), 90)

    def _has(self, line: str) -> bool:
        assert not [writer.result() for writer in self._writers if writer.done()]
        return line in self._clients.lines

    def _write(self, kind: str) -> None:
        while not self._stop.wait(0.01):
            n = self.written[kind]
            write = self._publish if kind == "http" else self._record
            self.written[kind] += write(kind, CHANNELS[n % len(CHANNELS)], n)

    def _record(self, kind: str, channel: str, n: int) -> bool:
        with Session(self._engine) as session:
            if kind == "sql":
                session.execute(text("CALL zzol_record(:c, 'sql', JSON_OBJECT('n', :n))"), {"c": channel, "n": n})
            else:
                self._relay.record(session, channel, kind, {"n": n})
            if commits := random.random() > 0.1:
                session.commit()
        return commits

    def _publish(self, kind: str, channel: str, n: int) -> bool:
        body = {"channel": channel, "data": {"n": n}, "tags": {"type": kind}, "idempotency_key": str(n)}
        while not self._give_up.wait(0.005):
            with contextlib.suppress(requests.RequestException):
                # Sometimes it acts as if the answer was lost.
                if "result" in random.choice(self._servers).post("publish", body).json() and random.random() > 0.2:
                    return True
        return False

    def _check(self) -> None:
        counts = Counter(self._clients.lines)
        assert counts["fresh"] == CLIENTS * len(CHANNELS) <= counts["recovered"]
        got = defaultdict(list)
        for _, client, channel, kind, n in (line.split() for line in self._clients.lines if line.startswith("event")):
            got[int(client), channel].append((kind, int(n)))
        for first, channel in enumerate(CHANNELS):
            assert all(got[client, channel] == got[0, channel] for client in range(CLIENTS))
            for kind, count in self.written.items():
                assert [n for each, n in got[0, channel] if each == kind] == list(range(first, count, len(CHANNELS)))


@pytest.fixture
def load(engine, make_relay, tmp_path) -> Load:
    relay = make_relay(engine, [Stream(name="room", shards=2)], worker=False, start=False, commit_wait=0.05)
    return Load(engine, relay, tmp_path / "servers.json")


@pytest.fixture
def next_version(tmp_path) -> str:
    """A copy of this version with one more migration, other Lua scripts, and newer procedures."""
    package = shutil.copytree(ROOT / "zzol_relay", tmp_path / "next/zzol_relay")
    versions = shutil.copytree(ROOT / "migrations/relay", package / "_migrations") / "versions"
    (versions / "next.py").write_text(
        f"from alembic import op\nrevision, down_revision = '9999', '{max(versions.glob('0*.py')).name[:4]}'\n"
        "def upgrade(): op.execute('ALTER TABLE zzol_outbox_event ADD COLUMN added_later INT')"
    )
    for script in package.rglob("*.lua"):
        # A line with flags has to stay the first.
        script.write_text(re.sub(r"\A(#!.*\n)?", r"\g<0>local next_version = true\n", script.read_text()))
    procedures = package / "outbox/sql/procedures.py"
    procedures.write_text(re.sub(r"(?m)^VERSION = .*", f"VERSION = {VERSION + 1}", procedures.read_text()))
    return str(package.parent)


def test_the_only_server_is_killed_and_restarted(serve, load):
    load.use(server := serve(CONFIG))
    with load.running():
        for _ in range(2):
            server.kill()
            load.use(server := serve(CONFIG))
            load.goes_on()


def test_a_rolling_restart_brings_the_next_version_beside_this_one(serve, load, engine, next_version):
    servers = [serve(CONFIG), serve(CONFIG)]
    load.use(*servers)
    with load.running():
        # The second server comes back with the old version, as after a rollback.
        for number, version in enumerate((next_version, str(ROOT))):
            servers[number].kill(signal.SIGTERM)
            assert servers[number].wait(60) == 0
            assert not [line for line in servers[number].lines if "Traceback" in line], servers[number].lines
            servers[number] = serve(CONFIG, PYTHONPATH=version)
            load.use(*servers)
            load.goes_on()
    with engine.connect() as connection:
        assert inspect(connection).get_columns("zzol_outbox_event")[-1]["name"] == "added_later"
        assert f"zzol-relay {VERSION + 1}" in connection.execute(text("SHOW CREATE PROCEDURE zzol_write")).one()[2]
