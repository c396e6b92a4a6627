"""``python -m loadtest capacity``."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated

import typer

from loadtest.game.capacity import Step, find_capacity
from loadtest.game.command import GameDatabase, run_with_progress
from loadtest.game.plan import Pace, Plan, Thresholds
from loadtest.harness.commands import console_for, exit_on_errors, write_json

__all__ = ["capacity"]


def capacity(
    rooms: Annotated[int, typer.Option(min=1, help="The number of rooms to begin with.")] = 20,
    most: Annotated[int, typer.Option(min=1, help="The highest number of rooms.")] = 1000,
    players: Annotated[int, typer.Option(min=2, max=9, help="Players in each room.")] = 5,
    seconds: Annotated[float, typer.Option(min=1, help="The length of each step, after its ramp.")] = 15.0,
    instances: Annotated[int, typer.Option(min=1, max=8, help="The number of game servers to start.")] = 1,
    target: Annotated[list[str] | None, typer.Option(help="ws://… of your own deployment; repeatable.")] = None,
    db: Annotated[GameDatabase, typer.Option(help="The database to start.")] = GameDatabase.MARIADB,
    creations: Annotated[float, typer.Option(min=0, help="Further rooms that are created a second.")] = 0.0,
    max_input_p99: Annotated[float, typer.Option(help="Threshold in ms.")] = 25.0,
    max_errors: Annotated[int, typer.Option(help="Threshold.")] = 0,
    seed: Annotated[int, typer.Option(help="The seed of everything random.")] = 1,
    json: Annotated[Path | None, typer.Option(help="Write the steps to this file; - for standard output.")] = None,
) -> None:
    """Raise the number of rooms until a threshold breaks, and say what was the limit.

    The exit code is 1 if not even the first step kept the thresholds.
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
        for step in find_capacity(plan, lambda changed: run_with_progress(changed, console), most=most):
            steps.append(step)
            p99 = "–" if step.p99 is None else f"{step.p99:.1f} ms"
            console.print(f"{step.players:6} players in {step.rooms} rooms: input → client p99 {p99}", end="")
            console.print("" if step.held else f"  broken: {'; '.join(step.why)}\n       limit: {step.limit}")
    held = max((step.players for step in steps if step.held), default=0)
    console.print(f"holds {held} players")
    write_json(json, {"players": held, "steps": [dataclasses.asdict(step) for step in steps]})
    raise typer.Exit(0 if held else 1)
