"""A busy deployment of the previous release follows the upgrade page, and then rolls back. Nothing is lost or doubled.

It has tasks with rates, timers, blocks, waiting retries and dead letters. A consumer's replay and a task's replay are
in progress throughout.
"""

import asyncio
import re
import time
import uuid
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.directives import player
from tests.support.outbox import column, execute
from tests.support.releases import PREVIOUS, ROOT, check_out
from tests.support.waiting import wait_until
from tests.upgrades.versions import Version
from zzol_relay import stream_keys

PEER = Path(__file__).with_name("load_peer.py")
MAX_WAIT = 60
TABLES = (
    "CREATE TABLE sent (event_id CHAR(36) PRIMARY KEY)",
    "CREATE TABLE handled (id INT PRIMARY KEY AUTO_INCREMENT, event_id CHAR(36), channel VARCHAR(64), sequence INT,"
    " what VARCHAR(16), handler VARCHAR(8), KEY (event_id))",
    "CREATE TABLE called (event_id CHAR(36))",
    "CREATE TABLE bank AS SELECT 1 AS is_down",
    "CREATE TABLE gate AS SELECT 0 AS last_sequence",
    "CREATE TABLE clock AS SELECT TIMESTAMP(UTC_DATE() - INTERVAL 1 DAY, '00:30') AS now",
)

pytestmark = [pytest.mark.upgrades, pytest.mark.release, pytest.mark.timeout(300)]


class Deployment:
    def __init__(self, engine):
        self._engine = engine
        self._user = f"app_{uuid.uuid4().hex[:8]}"
        self.url = engine.url.set(username=self._user, password="Only-4-tests")
        self.hours = 0
        for statement in TABLES:
            execute(engine, statement)
        self._run(f"CREATE USER 'zzol_app'@'%' IDENTIFIED BY '{self.url.password}'")
        for table in ("sent", "handled", "called", "bank", "gate", "clock"):
            self._run(f"GRANT SELECT, INSERT ON `game`.{table} TO 'zzol_app'@'%'")

    def grant(self, page):
        """Run the statements in a file that grant something to the application."""
        for statement in re.findall(r"^GRANT [^;]*'zzol_app'@'%'", page.read_text(encoding="utf-8"), re.M):
            self._run(statement)

    def _run(self, statement):
        statement = statement.replace("`game`", f"`{self.url.database}`")
        execute(self._engine, statement.replace("'zzol_app'@'%'", f"'{self._user}'@'127.0.0.1'"))

    def count(self, rows):
        return column(self._engine, f"SELECT COUNT(*) FROM {rows}")[0]

    def wait_for(self, rows, count):
        wait_until(lambda: self.count(rows) >= count, MAX_WAIT)

    def run_for_an_hour(self, *versions):
        """Let the recurring event occur once, while further events and timers are handled."""
        timers = self.count("handled WHERE what = 'timer'")
        execute(self._engine, "UPDATE clock SET now = now + INTERVAL 1 HOUR")
        self.hours += 1
        for version in versions:
            version("check_schedules")
        self.wait_for("handled WHERE what = 'hourly'", self.hours)
        self.wait_for("handled WHERE what = 'timer'", timers + 10)

    def continue_the_replay(self):
        """Let five more dead letters of each channel through."""
        replayed = "handled WHERE what IN ('restocked', 'mailed')"
        expected = self.count(replayed) + 20
        execute(self._engine, "UPDATE gate SET last_sequence = last_sequence + 5")
        self.wait_for(replayed, expected)

    @contextmanager
    def during_a_burst(self, version):
        """Run the block while 60 calls wait for the rate of 20 a second. Release 2.1 may start 20 of them at once."""
        expected = self.count("handled WHERE what = 'burst'") + 60
        started = time.monotonic()
        version("send_a_burst")
        yield
        self.wait_for("handled WHERE what = 'burst'", expected)
        assert time.monotonic() - started > 1.5


def admitted(port, *users):
    """Return the users whom the hub lets in."""

    async def connect():
        hub = SimpleNamespace(url=f"ws://127.0.0.1:{port}", peers=[])
        found = [user for user in users if (await player(hub, user)).id]
        for peer in hub.peers:
            await peer.cut()
        return found

    return asyncio.run(connect())


def test_an_upgrade_and_its_rollback_keep_all_work(tmp_path, engine, redis_server, redis_client, run_child):
    check_out(PREVIOUS, tmp_path)
    deployment = Deployment(engine)
    servers = {
        "DATABASE_URL": deployment.url.render_as_string(hide_password=False),
        "ADMIN_URL": engine.url.render_as_string(hide_password=False),
        "ZZOL_REDIS_URL": redis_server.url,
    }
    old = Version(run_child(PEER, "old", PYTHONPATH=str(tmp_path), **servers), tmp_path)
    new = Version(run_child(PEER, "new", PYTHONPATH=str(ROOT), **servers), ROOT)

    def waiting_retries():
        waiting = "channel LIKE 'payout:%' OR channel LIKE 'transfer:delayed-%'"
        return column(engine, f"SELECT next_at FROM zzol_relay_failure WHERE {waiting} ORDER BY next_at")

    old("migrate")
    deployment.grant(tmp_path / "docs/deploy/grants-app.sql")
    old("start")
    old("check_schedules")
    old("leave_work")
    old("block")
    old("leave_an_incident")
    deployment.wait_for("zzol_inbox_dead_letter", 102)
    assert old("replay_the_incident") == [50, 50]
    deployment.continue_the_replay()
    wait_until(lambda: len(waiting_retries()) == 2, MAX_WAIT)
    retries = waiting_retries()
    deployment.run_for_an_hour(old)

    # The upgrade. The old grants are enough.
    assert new("check_schema") == 4
    new("migrate")
    deployment.run_for_an_hour(old)
    port = new("start")
    deployment.run_for_an_hour(new, old)
    with deployment.during_a_burst(new):
        deployment.continue_the_replay()
    with deployment.during_a_burst(old):
        old("stop")
    deployment.run_for_an_hour(new)
    deployment.continue_the_replay()
    new("block")
    blocked = ["blocked by old", "blocked by new"]
    assert admitted(port, "ann", *blocked) == ["ann"]
    assert waiting_retries() == retries
    new("retry_transfers")
    deployment.wait_for("handled WHERE channel = 'transfer:delayed-old'", 2)
    assert (new("check_schema"), new("check_health")) == (0, 0)

    new("use_named_timers")
    new("use_other_new_features")
    new("leave_work")
    blocked.append("blocked in a transaction")
    deployment.wait_for("zzol_inbox_dead_letter", 105)
    wait_until(lambda: len(waiting_retries()) == 4, MAX_WAIT)
    deployment.wait_for("zzol_relay_block WHERE revision IS NOT NULL", 3)

    # The rollback.
    with deployment.during_a_burst(new):
        port = old("start")
    deployment.run_for_an_hour(old, new)
    deployment.continue_the_replay()
    with deployment.during_a_burst(new):
        new("stop")
    deployment.run_for_an_hour(old)
    deployment.continue_the_replay()
    assert admitted(port, "ann", *blocked) == ["ann"]
    assert (old("check_schema"), old("check_health")) == (0, 0)
    old("stop_recording")

    # The old release finishes the work of both releases, and gets the compensated event a second time.
    execute(engine, "UPDATE bank SET is_down = 0")
    execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = UTC_TIMESTAMP() WHERE due_at IS NOT NULL")
    assert old("replay") == 2
    unhandled = "sent WHERE event_id NOT IN (SELECT event_id FROM handled)"
    wait_until(lambda: not deployment.count(unhandled), MAX_WAIT)
    (sales,) = stream_keys("zzol", "sale", 1)
    redis_client.xtrim(sales, maxlen=0, approximate=False)
    for key in redis_client.scan_iter(f"{sales}:seen:*"):
        redis_client.delete(key)
    assert old("republish_sales") == 1
    deployment.wait_for("handled WHERE channel = 'sale:1'", 2)
    old("stop")

    assert column(engine, "SELECT what FROM handled WHERE channel = 'sale:1' ORDER BY id") == ["refunded", "marker"]
    assert column(engine, "SELECT what FROM handled WHERE channel = 'order:named'") == ["named"]
    for consumer, channel in (("stock", "stock:A"), ("mails", "mail:A")):
        replayed_by = column(engine, f"SELECT handler FROM handled WHERE channel = '{channel}' ORDER BY id")
        assert (replayed_by[0], replayed_by[10], replayed_by[20]) == ("old", "new", "old")
        outcomes = column(engine, f"SELECT outcome FROM zzol_relay_job_item WHERE consumer = '{consumer}'")
        assert outcomes == 50 * ["succeeded"]
    assert column(engine, "SELECT what FROM handled WHERE channel LIKE 'transfer:refused-%'") == 2 * ["refunded"]
    booked = "SELECT event_id FROM handled WHERE channel REGEXP '^(transfer|mail):' AND what != 'refunded'"
    assert sorted(column(engine, "SELECT event_id FROM called")) == sorted(column(engine, booked))
    assert deployment.count("handled WHERE what = 'hourly'") == deployment.hours
    assert deployment.count("handled") == deployment.count("sent") + deployment.hours
    assert sorted(column(engine, "SELECT DISTINCT handler FROM handled")) == ["new", "old"]
    for channel in column(engine, "SELECT DISTINCT channel FROM handled"):
        sequences = column(engine, f"SELECT sequence FROM handled WHERE channel = '{channel}' ORDER BY id")
        assert sequences == list(range(1, len(sequences) + 1)), channel
