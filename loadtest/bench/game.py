"""How much CPU all processes of the example game need, beside those of another commit.

Both versions run at the same time, each with its own database, Redis and players. So they meet the same machine,
however its speed varies. The players and the tables are those of this checkout.
"""

from __future__ import annotations

import dataclasses
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping

from loadtest.bench.benchmark import Aim, Benchmark, Findings, Options
from loadtest.game.plan import Plan
from loadtest.game.result import Result
from loadtest.game.session import run_side_by_side
from loadtest.harness.measuring import median_ratio
from loadtest.harness.program import ROOT
from loadtest.harness.servers import Services
from zzol_relay.loadtest.errors import PlanError

__all__ = ["BENCHMARK"]

_PROGRAMS = {"game-1": "server", "results": "results", "worker": "worker"}
_SERVERS = {"Redis": "redis", "database": "database"}
"""The parts that a load test watches, with their names in the figures."""


def _export(commit: str, directory: str) -> None:
    """Put the code of a commit into ``directory``. Raises ``PlanError``."""
    command = ["git", "archive", "--end-of-options", commit, "zzol_relay", "game_server"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise PlanError(f"--baseline {commit!r} is no commit of this clone; a shallow one needs git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    # Otherwise the first turn would pay for compiling what is imported late.
    subprocess.run([sys.executable, "-m", "compileall", "-q", directory], check=True)


def _figures(result: Result) -> dict[str, float]:
    """The CPU of each part in percent of a core, and what shows that both versions did the same work."""
    percent = {
        name: 100 * statistics.fmean(reading.cpu[part] for reading in result.readings)
        for part, name in (_PROGRAMS | _SERVERS).items()
    }
    return {
        **{f"cpu_percent.{name}": value for name, value in percent.items()},
        "cpu_percent.python": sum(percent[name] for name in _PROGRAMS.values()),
        "cpu_percent.all": sum(percent.values()),
        "rooms": result.rooms_begun,
        "messages_to_players": result.samples.frames,
        "errors": sum(result.samples.errors.values()),
    }


def _turn(plans: Mapping[str, Plan]) -> dict[str, dict[str, float]]:
    results = run_side_by_side(list(plans.values()))
    return {name: _figures(result) for name, result in zip(plans, results, strict=True)}


def _run(services: Services, options: Options) -> Findings:
    rounds = options.rounds or options.choose(1, 5)
    plan = Plan(
        rooms=options.choose(4, 100),
        ramp=options.choose(1, 10),
        seconds=options.seconds or options.choose(3, 20),
        drain=0,
        processes=1,
        db=services.kind,
    )
    plans = {"this": plan}
    with tempfile.TemporaryDirectory(prefix="zzol-baseline-") as directory:
        if options.baseline:
            _export(options.baseline, directory)
            plans["baseline"] = dataclasses.replace(plan, checkout=directory)
        turns = [_turn(plans) for _ in range(rounds)]

    def each_turn(variant: str, figure: str) -> list[float]:
        return [turn[variant][figure] for turn in turns]

    def ratio(figure: str) -> float:
        return median_ratio(each_turn("this", figure), each_turn("baseline", figure))

    aims = {}
    figures = {}
    if options.baseline:
        aims["cpu_to_baseline"] = Aim(ratio("cpu_percent.all"), "at most", 1.1)
        figures["python_cpu_to_baseline"] = ratio("cpu_percent.python")
    return Findings(
        settings={
            "rounds": rounds,
            "rooms": plan.rooms,
            "players": plan.players,
            "ramp": plan.ramp,
            "seconds": plan.seconds,
            "baseline": options.baseline,
        },
        variants={
            variant: {figure: statistics.median(each_turn(variant, figure)) for figure in turns[0][variant]}
            for variant in plans
        },
        aims=aims,
        figures=figures,
    )


BENCHMARK = Benchmark(
    "game",
    "how much CPU the example game needs; with --baseline, beside another commit",
    _run,
    {"this": "this checkout", "baseline": "the commit of --baseline"},
)
