"""The command line: ``python -m loadtest --help`` lists its commands."""

from __future__ import annotations

import typer

from loadtest.bench.command import bench
from loadtest.chaos.command import chaos
from loadtest.dual_writes.command import compare
from loadtest.game.command import capacity, run
from loadtest.rivals.command import rivals
from loadtest.schedules.command import schedules

__all__ = ["app"]

app = typer.Typer(
    add_completion=False, no_args_is_help=True, rich_markup_mode=None, help="Load tests and benchmarks of zzol_relay."
)
app.command()(run)
app.command()(compare)
app.command()(rivals)
app.command()(capacity)
app.command()(chaos)
app.command()(schedules)
app.command()(bench)
