"""``make demo`` from end to end: a Redis outage, a dead letter, the verdict, and what stays open for a visitor."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from urllib.request import urlopen

import pytest

from tests.support.processes import ROOT
from zzol_relay.embedded.mysql import find_database

SHORT = ("--rooms", "2", "--players", "3", "--before", "1.5", "--outage", "1.5", "--after", "1")
MAIN = "import sys; from game_server.demo.__main__ import main; sys.exit(main())"
SERVE = (*SHORT, "--db", "sqlite", "--serve", "--port", "0")


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZZOL_") and name != "DB"}
    return subprocess.run(
        [sys.executable, "-m", "game_server.demo", *SHORT, "--no-serve", *arguments],
        cwd=ROOT,
        # A host learns of the outage only if its commit waits until Redis has failed.
        env=environment | {"ZZOL_COMMIT_WAIT": "1.9", "ZZOL_REDIS_TIMEOUT": "5"},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )


def test_no_event_is_lost_duplicated_or_out_of_order(redis_server):
    """With real processes and clients, while Redis is killed and loses all its data."""
    find_database()
    done = run("--db", "mysql", "--json")
    assert done.returncode == 0, done.stderr + done.stdout
    verdict = json.loads(done.stdout)
    assert verdict["ok"], verdict
    for path in ("outbox", "direct"):
        found = verdict[path]
        assert found["expected"] == found["in_stream"] == found["delivered"] > 0
        assert (found["lost"], found["duplicated"], found["out_of_order"]) == (0, 0, 0)
    assert (verdict["torn"], verdict["ghosts"], verdict["unsettled"], verdict["differing"]) == (0, 0, 0, 0)
    assert verdict["rooms_in_outage"] == verdict["told_waiting"] > 2
    assert verdict["played"] == verdict["rooms"] > 4
    # One event for the room, one for each of two games, one for the wheel. Rooms of the outage play one game only.
    in_outage = verdict["rooms_in_outage"]
    assert verdict["outbox"]["expected"] == 4 * (verdict["rooms"] - in_outage) + 3 * in_outage
    assert verdict["repaired"] >= 2
    assert verdict["instances"] == 2
    assert verdict["dead_letter"] == {"ok": True, "problem": None}


@pytest.mark.release
def test_the_output_is_readable_in_a_pipe_and_says_if_sqlite_is_used(redis_server):
    done = run("--db", "sqlite")
    assert done.returncode == 0, done.stderr + done.stdout
    assert "make demo DB=mysql" in done.stdout
    assert "Delivery check passed: 0 events lost, 0 duplicated, 0 out of order." in done.stdout
    assert "Every recorded event in Redis came from a committed transaction." in done.stdout
    assert "exactly once.\n   The database has 1 result row, 2 player scores and 1 outbox event" in done.stdout
    assert "\x1b" not in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80


@pytest.mark.release
@pytest.mark.timeout(240)
def test_a_failed_act_exits_with_1_even_if_no_event_was_lost(run_child):
    harmless_trigger = "from game_server.demo import dead_letter as act; act._MINIGAME = 9; act._STEP_TIMEOUT = 5; "
    demo = run_child(harmless_trigger + MAIN, *SHORT, "--db", "sqlite", "--json")
    assert demo.wait(200) == 1, demo.errors
    verdict = json.loads(demo.wait_for_line("{"))
    assert not verdict["ok"]
    assert verdict["problems"] == []
    assert "could not cause a dead letter" in verdict["dead_letter"]["problem"]


@pytest.mark.release
@pytest.mark.timeout(240)
def test_without_the_other_extras_the_game_stays_open_with_hints(run_child):
    demo = run_child("import sys; sys.modules.update(starlette=None, psutil=None); " + MAIN, *SERVE)
    try:
        demo.wait_for_line("To play against bots", 200)
    finally:
        demo.kill(signal.SIGTERM)
        output = "\n".join(demo.output())
    assert "pip install -e '.[dashboard]'" in output
    assert "pip install -e '.[loadtest]'" in output
    assert "Dead letters" not in output


@pytest.mark.release
@pytest.mark.timeout(480)
def test_a_visitor_gets_a_dead_letter_and_a_load_test_that_passes(run_child):
    # 127.1 is another spelling of 127.0.0.1. The dashboard's URL would show it if --host were passed on.
    demo = run_child(MAIN, *SERVE, "--host", "127.1")
    try:
        demo.wait_for_line("To play against bots", 200)
        (dashboard,) = re.findall(r"http://127\.0\.0\.1:\d+/", demo.wait_for_line("Dashboard"))
        command = shlex.split(demo.wait_for_line(shlex.quote(sys.executable)))
        fewer_games = ("--rooms", "2", "--seconds", "1", "--ramp", "0")
        done = subprocess.run([*command, *fewer_games], cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        with urlopen(f"{dashboard}state.json", timeout=60) as response:
            assert json.load(response)["consumer_dead_letters"] == {"results": 1}
    finally:
        demo.kill(signal.SIGTERM)
        demo.output()
