"""The ``python -m loadtest bench`` command."""

from __future__ import annotations

from typing import Annotated

import orjson
import typer
from rich.console import Console

from loadtest.bench import BENCHMARKS
from loadtest.bench.benchmark import Options, Report, overview
from loadtest.harness.commands import Database, exit_on_errors
from loadtest.harness.servers import Services

__all__ = ["bench"]

_MIN_EVENTS = 1000


def bench(
    name: Annotated[str, typer.Argument(help="The benchmark to run; see --list. Without a name, all run.")] = "",
    listing: Annotated[bool, typer.Option("--list", help="List the benchmarks.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print only the JSON object.")] = False,
    db: Annotated[Database, typer.Option(help="The database server to start.")] = Database.MARIADB,
    quick: Annotated[bool, typer.Option(help="Run a smoke test. Its figures are not meaningful.")] = False,
    rounds: Annotated[int, typer.Option(min=0, help="The number of rounds. 0: the benchmark's default.")] = 0,
    seconds: Annotated[
        float,
        typer.Option(
            min=0,
            help="Duration of adapters, arena, dashboard, end_to_end, fanout, game, idle_relay, taps and writers."
            " 0: default.",
        ),
    ] = 0,
    events: Annotated[
        int,
        typer.Option(
            min=0, help="Event count for cleanup, consume, dashboard, interfaces, memory and replays. 0: default."
        ),
    ] = 0,
    baseline: Annotated[str, typer.Option(help="The Git commit that the game benchmark compares against.")] = "",
    delay_ms: Annotated[
        float, typer.Option(min=0, max=100, help="One-way network latency to the servers, in milliseconds.")
    ] = 0,
) -> None:
    """Run one or all benchmarks against a temporary database and Redis.

    A single benchmark prints a JSON object as its last line. A run of all benchmarks ends with a table of results and
    regression thresholds, unless you pass --json. The exit code is 2 if the options are invalid or a server cannot be
    started.
    """
    if listing:
        for benchmark in BENCHMARKS.values():
            typer.echo(f"{benchmark.name:10} {benchmark.summary}")
        return
    if name and name not in BENCHMARKS:
        raise typer.BadParameter(f"{name!r} is none of: {', '.join(BENCHMARKS)}", param_hint="NAME")
    if 0 < events < _MIN_EVENTS:
        raise typer.BadParameter(f"use at least {_MIN_EVENTS}", param_hint="--events")
    options = Options(quick=quick, rounds=rounds, seconds=seconds, events=events, baseline=baseline)

    def measure(name: str) -> Report:
        database_options = BENCHMARKS[name].database_options
        with exit_on_errors(), Services(db.value, *database_options, delay=delay_ms / 1000) as services:
            return BENCHMARKS[name].measure(services, options)

    if name:
        report = measure(name)
        if not as_json:
            Console().print(*report.as_tables())
        _print_json(report)
        return
    console, reports = Console(stderr=as_json), []
    for number, benchmark in enumerate(BENCHMARKS.values(), 1):
        console.print(f"{number} of {len(BENCHMARKS)}: {benchmark.name}, {benchmark.summary}", highlight=False)
        reports.append(measure(benchmark.name))
        if as_json:
            _print_json(reports[-1])
    if not as_json:
        console.print(overview(reports))


def _print_json(report: Report) -> None:
    typer.echo(orjson.dumps(report.as_json()).decode())
