"""The fault ``rolling-restart`` stops and starts each server gracefully, one at a time."""

import os
import signal
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.loadtest.private_game import WHOLE, leftovers, loadtest, plant  # noqa: F401 - a fixture
from tests.support.cli import run_cli
from tests.support.waiting import wait_until
from zzol_relay.loadtest.faults import FaultRunner, Targets, parse_fault
from zzol_relay.loadtest.game.private.commands import Command

pytestmark = [pytest.mark.load, pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(300)]

SLOW_TO_STOP = """\
import http.server, os, signal, sys, threading, time

def log(step):
    with open("steps", "a") as file:
        print(sys.argv[1], step, file=file)

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
log("starts")
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[2])), http.server.BaseHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()
signal.sigwait([signal.SIGTERM])
log("drains")
time.sleep(600 if os.path.exists("hang") else 0.3)
log("exits")
"""


@pytest.fixture
def servers():
    """Two web servers. Their shells end at once on SIGTERM."""
    Path("server.py").write_text(SLOW_TO_STOP)
    first, second = (Command(f"{sys.executable} server.py {name} {{port}}; true", os.environ, "/") for name in "ab")
    with first, second:
        Path("steps").write_text("")
        yield [first, second]


def steps():
    return Path("steps").read_text().splitlines()


def begin(servers, *faults):
    planned = [parse_fault(each) for each in ("rolling-restart@0", *faults)]
    runner = FaultRunner(Targets(Mock(), None, servers), planned, time.time(), seed=1)
    runner.start()
    return runner


def errors_of(runner):
    wait_until(lambda: not runner.running, 60)
    return [each.went_wrong for each in runner.occurrences]


def test_each_server_exits_and_starts_before_the_next_stop_or_kill(servers):
    assert errors_of(begin(servers, "kill-instance@0.1:0")) == ["", ""]
    assert steps() == ["a drains", "a exits", "a starts", "b drains", "b exits", "b starts", "a starts"]
    assert [each.crash for each in servers] == ["", ""]


def test_a_server_that_does_not_exit_is_killed_started_and_reported(servers, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.faults._SHUTDOWN_TIMEOUT_SECONDS", 0.2)
    Path("hang").touch()
    (error,) = errors_of(begin(servers))
    assert "did not exit within 0.2 s after SIGTERM" in error
    assert steps()[-1] == "a starts"


def test_an_interrupted_rolling_restart_leaves_all_servers_running(servers, monkeypatch):
    monkeypatch.setattr("zzol_relay.loadtest.faults._SHUTDOWN_TIMEOUT_SECONDS", 600)
    Path("hang").touch()
    runner = begin(servers)
    wait_until(steps)
    runner.hurry()
    assert errors_of(runner) == [""]
    assert steps() == ["a drains", "a starts"]


def test_a_rolling_restart_does_not_hide_an_earlier_crash(servers):
    os.killpg(servers[0].pid, signal.SIGKILL)
    wait_until(lambda: not servers[0].running)
    assert errors_of(begin(servers)) == [""]
    assert ["exited unexpectedly" in each.crash for each in servers] == [True, False]


def test_a_game_on_two_servers_survives_a_rolling_restart():
    plant(
        "        yield\n", '        hub.drain_on(15)\n        yield\n    open(f"exited-{os.getpid()}", "w").close()\n'
    )
    answer = loadtest(*WHOLE, "--servers", "2", "--fault", "rolling-restart@0.5", ZZOL_DATABASE_URL="mysql+pymysql://")
    assert (answer.code, "The game survived 1 fault" in answer.err) == (0, True), answer.err
    assert len(list(Path().glob("exited-*"))) == 2


def test_taps_lose_nothing_in_a_rolling_restart_of_serve(monkeypatch):
    monkeypatch.delenv("ZZOL_DATABASE_URL")
    size = ("--rooms", "2", "--players", "4", "--seconds", "6")
    answer = run_cli("loadtest", *size, "--fault", "rolling-restart@1", "--json")
    assert answer.code == 0, answer.err
    assert [each["kind"] for each in answer.json["faults"]] == ["rolling-restart"]
