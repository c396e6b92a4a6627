"""The parts of the load test that need no server."""

import dataclasses
import os
import re
import shlex
import sys
import threading
from collections import Counter
from typing import Any
from unittest import mock

import pytest
import typer

from game_server.demo.bots import Request
from game_server.demo.evidence import Row, Rows
from game_server.demo.verdict import PathVerdict, Verdict
from loadtest.cli import app
from loadtest.dual_writes.backend import Requests
from loadtest.dual_writes.session import Schedule, outcome_of
from loadtest.game.capacity import find_capacity
from loadtest.game.plan import Pace, Plan, Thresholds
from loadtest.game.player import PlayerLog
from loadtest.game.player_process import ProcessLog
from loadtest.game.result import Judgement, Result, add_commit_samples, check_thresholds, judgement_of, recoveries
from loadtest.game.samples import COMMIT, INPUT, MOVE, Samples
from loadtest.harness.faults import FAULTS, parse_fault, recovered_after
from tests.support.processes import ROOT
from tests.support.waiting import wait_until
from zzol_relay.cli import program
from zzol_relay.loadtest import faults
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import Fault, Occurrence
from zzol_relay.loadtest.machine import stolen_seconds

pytestmark = pytest.mark.load

FAULT = Fault("redis-down", 10.0, 5.0)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("redis-restart@20", Fault("redis-restart", 20.0)),
        ("redis-down@30", Fault("redis-down", 30.0, 5.0)),
        ("stall-redis@1.5:0.5", Fault("stall-redis", 1.5, 0.5)),
    ],
)
def test_faults_can_be_written_as_text(text, fault):
    assert parse_fault(text) == parse_fault(str(fault)) == fault


@pytest.mark.parametrize(
    "text", ["", "redis-down", "redis-down@", "redis-down@x", "fire@3", "flush-redis@3:2", "redis-down@3:-1"]
)
def test_wrong_faults_are_refused(text):
    with pytest.raises(PlanError, match=r"fault|duration"):
        parse_fault(text)


@pytest.mark.parametrize(
    "wrong",
    [
        {"rooms": 0},
        {"players": 1},
        {"players": 10},
        {"seconds": 0},
        {"ramp": -1},
        {"pace": Pace(think=(2.0, 1.0))},
        {"pace": Pace(taps=6)},
        {"pace": Pace(drops=1.5)},
        {"targets": ("ws://x/ws",), "faults": (FAULT,)},
        {"db": "sqlite", "instances": 2},
        {"db": "sqlite", "faults": (Fault("kill-worker", 1.0, 1.0),)},
        {"seconds": 12, "faults": (FAULT,)},
    ],
)
def test_wrong_plans_are_refused(wrong):
    with pytest.raises(PlanError):
        Plan(**wrong)


def test_faults_of_one_server_keep_their_order_if_the_first_is_late():
    planned = [Fault("flush-redis", 0.0), Fault("redis-restart", 0.0), Fault("mysql-restart", 0.0)]
    database_restarted = threading.Event()

    class Runner(faults.FaultRunner):
        def _run(self, fault, *rest):
            if fault.kind == "flush-redis":
                database_restarted.wait(30)
            super()._run(fault, *rest)

    database = mock.Mock(start=database_restarted.set)
    runner = Runner(faults.Targets(mock.Mock(), database, [mock.Mock()]), planned, 0.0, 0)
    runner.start()
    wait_until(lambda: not runner.running)
    assert [each.fault.kind for each in runner.occurrences] == ["mysql-restart", "flush-redis", "redis-restart"]


def test_recovery_means_that_inputs_work_for_half_a_second():
    occurrence = Occurrence(FAULT, began=100.0, over=105.0)
    assert recovered_after(occurrence, [104.0, 105.2], []) == pytest.approx(0.2)
    # The first input worked, but the next one failed.
    assert recovered_after(occurrence, [105.2, 106.0], [105.5]) == pytest.approx(1.0)
    assert recovered_after(occurrence, [104.0], []) is None


def test_the_time_of_faults_is_left_out_of_the_latencies():
    samples = Samples()
    for at, took in ((95.0, 5.0), (101.0, 4_000.0), (120.0, 7.0)):
        samples.add(INPUT, at, took)
    samples.add(MOVE, 105.4, 1.0)
    samples.fail("pick: unavailable", 102.0)
    found, spans = recoveries([Occurrence(FAULT, 100.0, over=105.0, drained_in=0.3)], samples, 90.0)
    assert (found[0].at, found[0].lasted, found[0].refused, found[0].outbox) == (10.0, 5.0, 1, 0.3)
    assert found[0].inputs == pytest.approx(0.4)
    ways, everything = samples.summarize(30.0, spans), samples.summarize(30.0)
    broken = check_thresholds(Thresholds(input_p99=10.0, commit_p99=10.0, errors=0), ways, samples)
    assert (ways[INPUT].count, ways[INPUT].max) == (2, 7.0)
    assert everything[INPUT].max == 4_000.0
    assert broken == ["recorded event p99 had no samples (threshold: 10 ms)", "players saw 1 error (threshold: 0)"]


def log(**changes: Any) -> PlayerLog:
    usual = PlayerLog(
        name="p0", code="ABCD", player="x", room={}, events=[("5-0", "minigame.recorded"), ("6-0", "player.emoted")],
        welcomes=[{"id": "1-0", "recovered": False, "room": {"code": "ABCD"}}],
        requests=[Request("emote", 1.0, "done", 2.0)], byes=[], closes=[], event_times=[5_004.0, 6_001.0],
        welcome_times=[1_003.0], host=True,
    )  # fmt: skip
    return dataclasses.replace(usual, **changes)


def test_latencies_from_commit_to_client_leave_out_clients_that_were_away_or_slow_on_purpose():
    rows = Rows(outbox=[Row("a", "ABCD", 1, "PUBLISHED", 1_000.0), Row("b", "ABCD", 2, "PUBLISHED", 5_000.0)])
    samples = Samples()
    away = log(host=False, welcome_times=[1_500.0, 5_003.0])
    add_commit_samples(rows, {"5-0": "b"}, [log(), away, log(slow=True, host=False)], samples)
    assert list(samples.took[COMMIT]) == [3.0, 4.0]


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"outbox": PathVerdict(lost=1)}, "lost"),
        ({"direct": PathVerdict(lost=1)}, "lost"),
        ({"outbox": PathVerdict(duplicated=1)}, "duplicated"),
        ({"direct": PathVerdict(duplicated=1)}, "duplicated"),
        ({"direct": PathVerdict(out_of_order=1)}, "out_of_order"),
        ({"differing": 1}, "wrong_results"),
        ({"torn": 1}, "wrong_results"),
        ({"ghosts": 1}, "wrong_results"),
        ({"unsettled": 1}, "wrong_results"),
        ({"turned_away": 1}, "stuck"),
    ],
)
def test_every_fault_that_the_verdict_finds_fails_the_load_test(changes, field):
    fine = Verdict(PathVerdict(), PathVerdict(), 0, 0, 0, 0, 0, [])
    assert judgement_of(fine, ProcessLog(), erased=False).ok
    judged = judgement_of(dataclasses.replace(fine, **changes), ProcessLog(), erased=False)
    assert getattr(judged, field) == 1
    assert not judged.ok


def test_inputs_that_redis_lost_with_its_memory_are_counted_but_no_fault():
    verdict = Verdict(PathVerdict(), PathVerdict(lost=3), 0, 0, 0, 0, 0, [], turned_away=2)
    judged = judgement_of(verdict, ProcessLog(), erased=True)
    assert (judged.lost, judged.acknowledged_and_lost, judged.ok) == (0, 3, True)
    assert not judgement_of(verdict, ProcessLog(stuck=["ABCD"]), erased=True).ok


def outcome(plan: Plan, p99: float) -> Result:
    samples = Samples()
    samples.add(INPUT, 1.0, p99)
    ways = samples.summarize(1.0)
    broken = check_thresholds(plan.thresholds, ways, samples)
    return Result(plan, 0.0, 1.0, {}, samples, [], ways, ways, [], Judgement(), 0, 0, 0, Counter(), "", broken)


def test_capacity_raises_the_load_until_a_threshold_breaks_and_then_refines():
    plan = Plan(rooms=10, thresholds=Thresholds(input_p99=25.0))
    steps = list(find_capacity(plan, lambda wanted: outcome(wanted, wanted.rooms)))
    assert [step.rooms for step in steps] == [10, 15, 22, 33, 27, 24]
    assert [step.rooms for step in steps if not step.held] == [33, 27]
    assert "limit" not in steps[0].limit
    assert [step.rooms for step in find_capacity(plan, lambda wanted: outcome(wanted, 1.0), most=20)] == [10, 15]


@pytest.mark.parametrize(("stolen", "blamed"), [(0.001, False), (0.1, True)])
def test_capacity_says_if_the_host_kept_cpus(stolen, blamed):
    plan = Plan(thresholds=Thresholds(input_p99=25.0))
    step = next(find_capacity(plan, lambda wanted: dataclasses.replace(outcome(wanted, 99.0), stolen_cpus=stolen)))
    assert ("steal time" in step.limit) == blamed


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells it")
def test_steal_time_is_read_from_the_kernel(tmp_path, monkeypatch):
    (tmp_path / "stat").write_text(f"cpu 1 2 3 4 5 6 7 {9 * os.sysconf('SC_CLK_TCK')} 0 0\n")
    monkeypatch.setattr("psutil.PROCFS_PATH", str(tmp_path))
    assert stolen_seconds() == 9


def test_a_comparison_counts_lost_invented_and_duplicated_events():
    requests = Requests(took=[1.0, 2.0], commits=[("a", 100.0), ("b", 101.0)], rolled_back=1, refused=2)
    received = [("a", 100.003), ("c", 100.5), ("a", 100.9)]
    found = outcome_of("dual_write_inside", Schedule(seconds=4), requests, {"a", "b"}, ["a", "c", "c"], received, 99.5)
    assert (found.lost, found.ghosts, found.duplicated, found.refused) == (1, 1, 1, 2)
    assert found.p50 == pytest.approx(3.0, abs=0.01)
    assert found.late[:4] == [0, 0, 1, 1]


def documented() -> list[list[str]]:
    found = []
    for page in ("loadtest/README.md", "loadtest/bench/README.md", "README.md", "docs/reference/performance.md"):
        for line in (ROOT / page).read_text().splitlines():
            line = line.strip().strip("`").split("`")[0]
            if line.startswith("python -m loadtest "):
                found.append(shlex.split(line.replace("NAME", "commit").split(" [")[0])[3:])
    return found


@pytest.mark.parametrize("arguments", documented(), ids=" ".join)
def test_documented_commands_have_valid_options(arguments):
    """They are parsed only, because some run for hours."""
    command: Any = typer.main.get_command(app)
    command.commands[arguments[0]].make_context(arguments[0], arguments[1:])


def test_documented_load_tests_have_valid_options(tmp_path, monkeypatch):
    """Those in blocks, and those in the table."""
    (tmp_path / "players.py").touch()
    monkeypatch.chdir(tmp_path)
    names = ("guides/loadtest.md", "reference/loadtest-reference.md")
    pages = "".join((ROOT / "docs" / name).read_text() for name in names)
    lines = re.findall(r"(?:^|`)zzol-relay loadtest ([^`\n]+)", pages.replace("\\\n", ""), re.MULTILINE)
    command: Any = typer.main.get_command(program.app)
    for arguments in map(shlex.split, lines):
        context = command.commands["loadtest"].make_context("loadtest", arguments)
        for fault in set(context.params["fault"] or ()) - {"standard"}:
            faults.parse_fault(fault, {**faults.FAULTS, **faults.WORKER_FAULTS})
    assert len(lines) > 3


def test_docs_list_every_fault():
    page = (ROOT / "docs/guides/loadtest.md").read_text().split("\n### Faults\n")[1].split("\n#")[0]
    page += (ROOT / "loadtest/README.md").read_text().split("\n### Faults in the game\n")[1].split("\n## ")[0]
    rows = {row[1]: row[2].strip() for row in re.finditer(r"^\| `([a-z-]+)` \|([^|]*)\|", page, re.MULTILINE)}
    usual = {
        kind: "" if seconds is None else f"{seconds:g}"
        for kind, (seconds, _) in {**faults.WORKER_FAULTS, **FAULTS}.items()
    }
    assert {kind: rows.get(kind) for kind in usual} == usual


def test_no_player_process_starts_without_work():
    assert Plan(rooms=2, processes=3).client_processes == 2
    assert Plan(rooms=2, processes=3, creations=5).client_processes == 3
