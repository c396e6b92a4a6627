"""The command line: ``python -m loadtest run | rooms | chaos | compare | rivals | capacity | bench NAME``."""

from __future__ import annotations

import typer

from loadtest.commands import bench, capacity, chaos, compare, rivals, rooms, run

__all__ = ["app"]

app = typer.Typer(
    add_completion=False, no_args_is_help=True, rich_markup_mode=None, help="Load tests and benchmarks of zzol_relay."
)
app.command()(run.run)
app.command()(rooms.rooms)
app.command()(compare.compare)
app.command()(rivals.rivals)
app.command()(capacity.capacity)
app.command()(chaos.chaos)
app.command()(bench.bench)
