"""Compare the total CPU usage of the example game between this checkout and another Git commit.

Both versions run simultaneously, so that changes in machine speed affect them equally. Each has its own database, Redis
and players. The player code and the database schema always come from this checkout.
"""

from __future__ import annotations

import dataclasses
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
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
"""Like ``_PROGRAMS``, maps the load test's name for a process to its name in the results."""
_MIN_ROUND_SECONDS = 5.0
"""A round needs several CPU samples, which are taken once per second."""


def _export(commit: str, directory: str) -> None:
    """Extract a Git commit's code into ``directory``. Raise ``PlanError`` if the commit can't be exported."""
    command = ["git", "archive", "--end-of-options", commit, "zzol_relay", "game_server", "migrations"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise PlanError(f"--baseline {commit!r} is no commit of this clone; a shallow one needs git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    # Precompile, so that the first round doesn't pay for compiling lazily imported modules.
    subprocess.run([sys.executable, "-m", "compileall", "-q", directory], check=True)


def _cpu_percent_per_round(result: Result, round_count: int) -> dict[str, list[float]]:
    """Return each round's CPU usage per process and in total, as a percentage of a core. Ramp-up is excluded."""
    length = result.plan.seconds / round_count
    percent: dict[str, list[float]] = defaultdict(list)
    for index in range(round_count):
        begin = result.began + result.plan.ramp + index * length
        readings = [each for each in result.readings if begin < each.at <= begin + length]
        for part, name in (_PROGRAMS | _SERVERS).items():
            percent[name].append(100 * statistics.fmean(each.cpu[part] for each in readings))
        percent["python"].append(sum(percent[name][index] for name in _PROGRAMS.values()))
        percent["all"].append(percent["python"][index] + sum(percent[name][index] for name in _SERVERS.values()))
    return percent


def _figures(result: Result, percent: Mapping[str, Sequence[float]]) -> dict[str, float]:
    return {
        **{f"cpu_percent.{name}": statistics.median(each) for name, each in percent.items()},
        # These show whether both versions did the same work.
        "rooms_played": result.rooms_done,
        "messages_to_players": result.samples.frames,
        "errors": sum(result.samples.errors.values()),
    }


def _run(services: Services, options: Options) -> Results:
    """Run one continuous load and divide it into rounds. By default, a round lasts about as long as a room (30 s)."""
    round_count = options.rounds or options.choose(1, 5)
    seconds = max(_MIN_ROUND_SECONDS, options.seconds or options.choose(0, 30))
    plan = Plan(
        rooms=options.choose(4, 50),
        ramp=options.choose(1, 10),
        seconds=round_count * seconds,
        drain=0,
        processes=1,
        db=services.kind,
    )
    plans = {"this": plan}
    with tempfile.TemporaryDirectory(prefix="zzol-baseline-") as directory:
        if options.baseline:
            _export(options.baseline, directory)
            plans["baseline"] = dataclasses.replace(plan, checkout=directory)
        results = dict(zip(plans, run_side_by_side(list(plans.values())), strict=True))
    percent = {name: _cpu_percent_per_round(result, round_count) for name, result in results.items()}

    def ratio(part: str) -> float:
        return median_ratio(percent["this"][part], percent["baseline"][part])

    targets = {}
    figures = {}
    if options.baseline:
        targets["cpu_to_baseline"] = Target(ratio("all"), "at most", 1.1)
        figures["python_cpu_to_baseline"] = ratio("python")
    return Results(
        settings={
            "rounds": round_count,
            "seconds_per_round": seconds,
            "rooms": plan.rooms,
            "players": plan.players,
            "baseline": options.baseline,
        },
        variants={name: _figures(result, percent[name]) for name, result in results.items()},
        targets=targets,
        figures=figures,
    )


BENCHMARK = Benchmark(
    "game",
    "how much CPU the example game needs; with --baseline, beside another commit",
    _run,
    {"this": "this checkout", "baseline": "the commit of --baseline"},
)
