"""Short load tests with real servers."""

import json
import os
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from loadtest.cli import app
from loadtest.game.plan import Plan
from loadtest.game.stack import Stack
from zzol_relay.embedded import free_port
from zzol_relay.loadtest.errors import PlanError

pytestmark = [pytest.mark.load, pytest.mark.release]

# With these rules an evening takes two or three seconds.
RULES = json.dumps(
    {
        "score_board": 300,
        "roulette": 300,
        "away": 2000,
        "games": {
            "cards": {"intro": 100, "round": 1500, "reveal": 100},
            "racing": {"countdown": 100, "length": 100, "limit": 2000},
        },
    }
)
PACE = ("--rules", RULES, "--think", "0.05", "0.3", "--ramp", "1")
VERDICT = ("lost", "duplicated", "out_of_order", "wrong_results", "stuck")


def loadtest(*arguments: str) -> Result:
    """Run ``python -m loadtest`` in this process."""
    return CliRunner().invoke(app, arguments, catch_exceptions=False)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a running game server."""
    with Stack(Plan(db="sqlite", rules=RULES), tmp_path_factory.mktemp("deployment")) as stack:
        yield stack.urls[0]


@pytest.mark.timeout(240)
def test_a_short_run_and_its_reports(tmp_path, monkeypatch):
    # As if the host kept a quarter of a CPU.
    monkeypatch.setattr("loadtest.game.session.stolen_seconds", lambda: time.time() / 4)
    report, page = tmp_path / "r.json", tmp_path / "r.html"
    ran = loadtest(
        *("run", "--rooms", "4", "--players", "3", "--seconds", "6", "--creations", "3", "--instances", "2", *PACE),
        *("--drops", "0.4", "--slow", "0.2", "--json", str(report), "--html", str(page)),
    )
    assert ran.exit_code == 0, ran.output
    found = json.loads(report.read_text())
    assert {name: found["verdict"][name] for name in VERDICT} == dict.fromkeys(VERDICT, 0), found["verdict"]
    assert found["verdict"]["detail"]["outbox"]["delivered"] > 20
    assert found["verdict"]["detail"]["direct"]["delivered"] > 50
    assert found["rooms"]["done"] == found["rooms"]["begun"] >= 20
    assert set(found["ways"]) == {"commit", "input", "create", "join", "move", "view"}
    for way in found["ways"].values():
        assert 0 < way["p50"] <= way["p95"] <= way["p99"] <= way["max"]
    assert {"clients", "game-1", "Redis", "database", "worker"} <= set(found["cpu"]) & set(found["rss_mib"])
    html = page.read_text()
    assert html.count('"wide"><svg') == 5
    assert "<script" not in html
    assert not re.search(r"(?:src|href)=", html)
    assert found["stolen_cpus"] == pytest.approx(0.25, abs=0.05)
    assert "had to wait for its host" in html
    assert "had to wait for its host" in ran.stdout
    assert found["stage"]["processor"]
    assert "0 lost" in ran.stdout


@pytest.mark.timeout(240)
def test_the_work_of_each_server_is_counted(tmp_path):
    report = tmp_path / "r.json"
    ran = loadtest(
        *("run", "--rooms", "2", "--players", "2", "--seconds", "1", "--db", "sqlite", *PACE),
        *("--count-work", "--json", str(report)),
    )
    assert ran.exit_code == 0, ran.output
    work = json.loads(report.read_text())["work"]["game-1"]
    assert min(work["published"], work["read"], work["delivered"]) > 20
    assert f"{work['read']} read" in ran.stdout


@pytest.mark.timeout(300)
def test_nothing_is_lost_with_every_fault(tmp_path):
    report = tmp_path / "r.json"
    faults = (
        "redis-restart@1", "redis-down@3:2", "stall-redis@7:1.5", "mysql-restart@10", "kill-instance@13:0.5",
        "kill-worker@14:0.5", "flush-redis@19",
    )  # fmt: skip
    ran = loadtest(
        *("run", "--rooms", "3", "--players", "3", "--seconds", "50", "--creations", "2", "--instances", "2", *PACE),
        *(part for fault in faults for part in ("--fault", fault)),
        *("--json", str(report)),
    )
    assert report.exists(), ran.output
    found = json.loads(report.read_text())
    assert {name: found["verdict"][name] for name in VERDICT} == dict.fromkeys(VERDICT, 0), found["verdict"]
    assert ran.exit_code == 0
    assert [one["fault"].split("@")[0] for one in found["recoveries"]] == [fault.split("@")[0] for fault in faults]
    assert [one["went_wrong"] for one in found["recoveries"]] == [""] * len(faults)
    # The faults had an effect, and everything recovered.
    assert sum(one["refused"] for one in found["recoveries"]) > 0
    assert all(one["inputs"] is not None and one["outbox"] is not None for one in found["recoveries"])


@pytest.mark.timeout(240)
def test_other_deployments_are_judged_by_their_clients(deployment, tmp_path):
    """The run fails if the server is unavailable."""
    report = tmp_path / "r.json"

    def judged(url: str) -> tuple[int, dict[str, Any]]:
        size = ("--rooms", "3", "--players", "3", "--seconds", "3", "--drops", "0", "--slow", "0")
        ran = loadtest("run", "--target", url, *size, *PACE, "--json", str(report))
        return ran.exit_code, json.loads(report.read_text())

    code, found = judged(deployment)
    assert (code, found["verdict"]["problems"]) == (0, [])
    assert found["rooms"]["done"] > 0
    code, found = judged(f"ws://127.0.0.1:{free_port()}/ws")
    assert (code, found["broken"]) == (1, ["no player managed to join a room"])


@pytest.fixture(scope="module")
def comparison(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], str]:
    """The report and the plot of 300 requests for each way to publish."""
    folder = tmp_path_factory.mktemp("comparison")
    report, plot = folder / "c.json", folder / "c.svg"
    ran = loadtest("compare", "--seconds", "6", "--rate", "50", "--json", str(report), "--svg", str(plot))
    assert ran.exit_code == 0, ran.output
    return json.loads(report.read_text()), plot.read_text()


@pytest.mark.timeout(240)
def test_dual_writes_lose_events_in_an_outage_and_the_relay_does_not(comparison):
    """A dual write inside the transaction also invents events."""
    found, plot = comparison
    assert list(found) == ["hybrid", "polling", "dual_write_inside", "dual_write_after"]
    for way in ("hybrid", "polling"):
        assert [found[way][name] for name in ("lost", "ghosts", "duplicated")] == [0, 0, 0]
        # On a busy machine, many requests get no connection in time. All others commit, or roll back on purpose.
        assert found[way]["committed"] > 20
        assert found[way]["committed"] + found[way]["refused"] > 280
        assert found[way]["failed"] == 0
    assert 0 < found["dual_write_inside"]["lost"] < found["dual_write_inside"]["committed"]
    assert found["dual_write_inside"]["ghosts"] > 0
    assert found["dual_write_after"]["lost"] > 0
    assert found["dual_write_after"]["ghosts"] == 0
    assert plot.startswith("<svg")
    assert "<script" not in plot


@pytest.mark.timed
@pytest.mark.timeout(240)
def test_hybrid_is_quicker_than_polling_and_the_relay_keeps_up_with_dual_writes(comparison):
    found, _ = comparison
    # The outage is left out: it holds a quarter of the events back in both ways, and for longer than any poll.
    assert found["hybrid"]["p50_quiet"] < found["polling"]["p50_quiet"], found
    # The best way shows how many requests this machine can take.
    most = max(way["committed"] for way in found.values())
    assert min(found["hybrid"]["committed"], found["polling"]["committed"]) > 2 / 3 * most, found


@pytest.mark.timeout(240)
def test_capacity_finds_how_many_players_the_servers_can_take(deployment):
    size = ("--rooms", "1", "--most", "1", "--seconds", "1", "--max-input-p99", "5000")
    ran = loadtest("capacity", "--target", deployment, *size, "--json", "-")
    found: dict[str, Any] = json.loads(ran.stdout)
    assert (found["players"], len(found["steps"])) == (5, 1), ran.output
    assert ran.exit_code == 0


@pytest.mark.parametrize(
    "wrong", [("--fault", "fire@3"), ("--db", "sqlite", "--instances", "2"), ("--think", "2", "1"), ("--rules", "[]")]
)
def test_wrong_options_are_refused_before_anything_starts(wrong):
    ran = loadtest("run", "--rooms", "1", "--seconds", "1", *wrong)
    assert ran.exit_code == 2
    assert len(ran.stderr.strip().splitlines()) <= 2


def test_a_server_keeps_its_own_core_after_a_restart(tmp_path):
    if not hasattr(os, "sched_getaffinity") or len(cores := os.sched_getaffinity(0)) < 2:
        pytest.skip("this needs Linux and two cores")
    with Stack(Plan(db="sqlite", own_cores=True), tmp_path) as stack:
        stack.servers[0].kill()
        stack.servers[0].start()
        used = {name: os.sched_getaffinity(pid) for name, (pid,) in stack.pids().items()}
    assert used == {"game-1": {min(cores)}, "Redis": cores - {min(cores)}}
    assert os.sched_getaffinity(0) == cores
    with pytest.raises(PlanError, match="one more than"), Stack(Plan(instances=len(cores), own_cores=True), tmp_path):
        pass
