"""``make demo`` from end to end: Redis is killed in the middle and comes back empty, and a verdict."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.processes import ROOT
from zzol_relay.embedded.mysql import find_database


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    short = ("--rooms", "2", "--players", "3", "--before", "1.5", "--outage", "1.5", "--after", "1", "--no-serve")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZZOL_") and name != "DB"}
    return subprocess.run(
        [sys.executable, "-m", "game_server.demo", *short, *arguments],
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


@pytest.mark.release
def test_the_output_is_readable_in_a_pipe_and_says_if_sqlite_is_used(redis_server):
    done = run("--db", "sqlite")
    assert done.returncode == 0, done.stderr + done.stdout
    assert "make demo DB=mysql" in done.stdout
    assert "0 lost, 0 duplicated, 0 out of order, 0 ghosts" in done.stdout
    assert "\x1b" not in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80
