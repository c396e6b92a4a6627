"""``python -m loadtest run`` and ``capacity``."""

from __future__ import annotations

import dataclasses
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from loadtest.game.capacity import Step, find_capacity
from loadtest.game.monitor import Reading
from loadtest.game.page import render
from loadtest.game.plan import RULES, Pace, Plan, Thresholds
from loadtest.game.player_process import Counts
from loadtest.game.result import Result
from loadtest.game.session import run as run_plan
from loadtest.game.table import conclusion, progress_line
from loadtest.harness.commands import console_for, exit_on_errors, write_json
from loadtest.harness.faults import FAULTS, parse_fault

__all__ = ["capacity", "run"]

_FAULT_HELP = (
    "KIND@SECOND or KIND@SECOND:SECONDS; repeatable. Unavailable with --target. Kinds: " + ", ".join(FAULTS) + "."
)


class GameDatabase(StrEnum):
    """The databases that the game can use."""

    MARIADB = "mariadb"
    MYSQL = "mysql"
    SQLITE = "sqlite"


class Mode(StrEnum):
    """The relay's publishing modes."""

    HYBRID = "hybrid"
    POLLING = "polling"


def run(
    rooms: Annotated[int, typer.Option(min=1, help="The number of concurrent rooms.")] = 20,
    players: Annotated[int, typer.Option(min=2, max=9, help="Players in each room.")] = 5,
    seconds: Annotated[float, typer.Option(min=1, help="Seconds to play after the ramp-up.")] = 30.0,
    ramp: Annotated[float, typer.Option(min=0, help="Ramp-up time for opening the first rooms, in seconds.")] = 5.0,
    target: Annotated[
        list[str] | None,
        typer.Option(help="Your deployment's WebSocket URL; repeatable. By default, temporary servers are started."),
    ] = None,
    db: Annotated[
        GameDatabase, typer.Option(help="The database to start. Use sqlite for a quick trial.")
    ] = GameDatabase.MARIADB,
    instances: Annotated[int, typer.Option(min=1, max=8, help="The number of game servers to start.")] = 1,
    routed: Annotated[bool, typer.Option(help="Connect a room's players to the server for its shard.")] = False,
    own_cores: Annotated[bool, typer.Option(help="Give each game server a core to itself. Needs Linux.")] = False,
    count_work: Annotated[bool, typer.Option(help="Count what each game server reads and delivers.")] = False,
    mode: Annotated[Mode, typer.Option(help="The relay's publishing mode.")] = Mode.HYBRID,
    creations: Annotated[float, typer.Option(min=0, help="Extra rooms to create per second.")] = 0.0,
    fault: Annotated[list[str] | None, typer.Option(help=_FAULT_HELP)] = None,
    processes: Annotated[int, typer.Option(min=0, help="Player processes. 0 chooses based on the CPU count.")] = 0,
    think: Annotated[tuple[float, float], typer.Option(help="Minimum and maximum think time, in seconds.")] = (
        0.4,
        2.5,
    ),
    taps: Annotated[float, typer.Option(min=0.1, max=5, help="Tap messages per second in a race.")] = 4.0,
    drops: Annotated[float, typer.Option(min=0, max=1, help="Share of players who lose their connection.")] = 0.05,
    slow: Annotated[float, typer.Option(min=0, max=1, help="Share of players who stop reading at times.")] = 0.02,
    drain: Annotated[float, typer.Option(min=0, help="Extra seconds for open rooms to finish at the end.")] = 45.0,
    rules: Annotated[str, typer.Option(help="Game timings, as JSON.", show_default=False)] = RULES,
    seed: Annotated[int, typer.Option(help="The random seed.")] = 1,
    max_input_p99: Annotated[float | None, typer.Option(help="Maximum p99 for player inputs, in ms.")] = None,
    max_commit_p99: Annotated[float | None, typer.Option(help="Maximum p99 for recorded events, in ms.")] = None,
    max_errors: Annotated[int | None, typer.Option(help="Maximum number of errors.")] = None,
    json: Annotated[Path | None, typer.Option(help="Write the result to this file; - for standard output.")] = None,
    html: Annotated[Path | None, typer.Option(help="Write an HTML report to this file.")] = None,
) -> None:
    """Load-test the example game, with optional faults.

    Runs simulated players against the game, then checks that no events were lost, duplicated or reordered.

    The exit code is 0 if all guarantees and thresholds were met, 1 if not, and 2 if the options are invalid or a server
    can't be started.
    """
    console = console_for(json)
    with exit_on_errors():
        plan = Plan(
            rooms=rooms,
            players=players,
            seconds=seconds,
            ramp=ramp,
            processes=processes,
            creations=creations,
            drain=drain,
            seed=seed,
            targets=tuple(target or ()),
            db=db.value,
            instances=instances,
            routed=routed,
            own_cores=own_cores,
            count_work=count_work,
            mode=mode.value,
            rules=rules,
            faults=tuple(parse_fault(text) for text in fault or ()),
            pace=Pace(think, taps, 0.05, drops, slow),
            thresholds=Thresholds(max_input_p99, max_commit_p99, max_errors),
        )
        result = _run_with_progress(plan, console)
    for part in conclusion(result):
        console.print(part)
    if html is not None:
        html.write_text(render(result), encoding="utf-8")
        console.print(f"Report: {html}")
    write_json(json, result.as_json())
    raise typer.Exit(0 if result.ok else 1)


def capacity(
    rooms: Annotated[int, typer.Option(min=1, help="The number of rooms to begin with.")] = 20,
    most: Annotated[int, typer.Option(min=1, help="The maximum number of rooms to try.")] = 1000,
    players: Annotated[int, typer.Option(min=2, max=9, help="Players in each room.")] = 5,
    seconds: Annotated[float, typer.Option(min=1, help="Seconds to play at each load level, after ramp-up.")] = 15.0,
    instances: Annotated[int, typer.Option(min=1, max=8, help="The number of game servers to start.")] = 1,
    target: Annotated[list[str] | None, typer.Option(help="Your deployment's WebSocket URL; repeatable.")] = None,
    db: Annotated[GameDatabase, typer.Option(help="The database to start.")] = GameDatabase.MARIADB,
    creations: Annotated[float, typer.Option(min=0, help="Extra rooms to create per second.")] = 0.0,
    max_input_p99: Annotated[float, typer.Option(help="Maximum p99 for player inputs, in ms.")] = 25.0,
    max_errors: Annotated[int, typer.Option(help="Maximum number of errors.")] = 0,
    seed: Annotated[int, typer.Option(help="The random seed.")] = 1,
    json: Annotated[Path | None, typer.Option(help="Write the steps to this file; - for standard output.")] = None,
) -> None:
    """Find how many players the example game can serve.

    Raises the number of rooms until a threshold is exceeded, then reports the bottleneck.

    The exit code is 1 if no load level passed.
    """
    console = console_for(json)
    steps: list[Step] = []
    with exit_on_errors():
        plan = Plan(
            rooms=rooms,
            players=players,
            seconds=seconds,
            instances=instances,
            targets=tuple(target or ()),
            db=db.value,
            creations=creations,
            drain=60.0,
            seed=seed,
            pace=Pace(drops=0.0, slow=0.0),
            thresholds=Thresholds(input_p99=max_input_p99, errors=max_errors),
        )
        for step in find_capacity(plan, lambda changed: _run_with_progress(changed, console), most=most):
            steps.append(step)
            p99 = "–" if step.p99 is None else f"{step.p99:.1f} ms"
            console.print(f"{step.players:6} players in {step.rooms} rooms: player input p99 {p99}", end="")
            console.print("" if step.held else f"  failed: {'; '.join(step.why)}\n       bottleneck: {step.limit}")
    held = max((step.players for step in steps if step.held), default=0)
    console.print(f"The game holds {held} players." if held else "No load level passed.")
    write_json(json, {"players": held, "steps": [dataclasses.asdict(step) for step in steps]})
    raise typer.Exit(0 if held else 1)


def _run_with_progress(plan: Plan, console: Console) -> Result:
    """Run the plan with a progress bar. Raise ``EmbeddedServiceError`` if a server can't be started."""
    seconds = plan.ramp + plan.seconds
    with Progress(TextColumn("{task.description}"), BarColumn(20), console=console, transient=True) as bar:
        task = bar.add_task("starting", total=seconds)

        def show(at: float, counts: Counts, reading: Reading | None) -> None:
            description = progress_line(at, seconds, counts, reading)
            bar.update(task, completed=min(at, seconds), description=description)

        return run_plan(plan, show)
