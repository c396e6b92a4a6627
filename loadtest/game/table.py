"""Format a load test's progress and result for the terminal."""

from __future__ import annotations

from collections.abc import Iterator

from rich.console import RenderableType
from rich.rule import Rule
from rich.table import Table
from rich.text import Text

from loadtest.game.monitor import Reading
from loadtest.game.player_process import Counts
from loadtest.game.result import ERROR_LEGEND, FAULT_COLUMNS, Result, means, peaks
from loadtest.game.samples import WAY_MEANINGS, WAYS
from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.machine import machine_line

__all__ = ["conclusion", "progress_line"]


def progress_line(at: float, seconds: float, counts: Counts, reading: Reading | None) -> str:
    """Return the status text shown next to the progress bar."""
    cpu = sum(reading.cpu.values()) if reading is not None else 0.0
    waiting = "–" if reading is None or reading.waiting is None else str(reading.waiting)
    return (
        f"{at:5.0f}/{seconds:.0f} s  {quantity(counts.playing, 'room')} ({counts.rooms_done} finished)"
        f"  {quantity(counts.connected, 'player')}  {quantity(counts.frames, 'message')}  backlog {waiting}"
        f"  {quantity(counts.errors, 'error')}  {cpu:.1f} cores"
    )


def conclusion(result: Result) -> Iterator[RenderableType]:
    """Yield the headings, tables and text of the final report."""
    yield Rule("Latency, ms" + (" (excluding faults and recovery)" if result.recoveries else ""), align="left")
    table = Table(box=None, pad_edge=False)
    table.add_column("")
    for name in ("samples", "per s", "p50", "p95", "p99", "max"):
        table.add_column(name, justify="right")
    for way, one in result.ways.items():
        table.add_row(
            WAYS[way],
            str(one.count),
            f"{one.per_s:.1f}",
            *(f"{value:.1f}" for value in (one.p50, one.p95, one.p99, one.max)),
        )
    yield table
    for way in result.ways:
        yield Text(f"  ({WAYS[way]}: {WAY_MEANINGS[way]})", "dim")
    if result.warning:
        yield Text(result.warning, "yellow")
    yield Rule("Load", align="left")
    cpu, rss = means([one.cpu for one in result.readings]), peaks([one.rss_mib for one in result.readings])
    load = Table(box=None, pad_edge=False)
    for name in ("", "mean CPU, cores", "peak memory, MiB"):
        load.add_column(name, justify="right" if name else "left")
    for part in cpu:
        load.add_row(part, f"{cpu[part]:.2f}", f"{rss.get(part, 0.0):.0f}")
    yield load
    yield Text(machine_line())
    for server, work in result.work.items():
        yield Text(f"{server}: " + ", ".join(f"{count} {name}" for name, count in work.items()))
    yield Text(result.totals)
    if result.samples.errors:
        yield Rule("Errors that players saw", align="left")
        for kind, count in result.samples.errors.most_common(12):
            yield Text(f"{count:6}  {kind}")
        yield Text(f"  ({ERROR_LEGEND})", "dim")
    if result.recoveries:
        yield Rule("Faults", align="left")
        faults = Table(box=None, pad_edge=False)
        for name in ("", *FAULT_COLUMNS):
            faults.add_column(name, justify="right" if name else "left")
        for each in result.recoveries:
            faults.add_row(
                each.fault, f"{each.at:.1f}", f"{each.lasted:.1f}", _seconds(each.inputs), _seconds(each.outbox),
                each.went_wrong or str(each.refused),
            )  # fmt: skip
        yield faults
        yield Text("  (Both 'after' times count from the end of the fault.)", "dim")
    yield Rule("Verdict", align="left")
    yield from _verdict(result)


def _verdict(result: Result) -> Iterator[RenderableType]:
    found = result.judgement
    line = Text()
    for count, label in found.counts:
        line.append(f"{count} {label}   ", "bold red" if count else "bold green")
    yield line
    for caveat in result.caveats:
        yield Text(caveat, "yellow")
    for problem in found.problems:
        yield Text(f"  {problem}", "red")
    yield Text(result.headline, "bold green" if result.ok else "bold red")


def _seconds(value: float | None) -> str:
    return "over 30" if value is None else f"{value:.2f}"
