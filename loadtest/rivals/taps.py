"""From a player through Redis to the room: the work of ``bench taps`` on ``zzol-relay serve`` and on socket.io."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping

from loadtest.bench.tap_players import Dialect
from loadtest.bench.tap_table import (
    FULL,
    QUICK_MS,
    SERVE,
    Figures,
    Plan,
    Program,
    Table,
    highest_rate,
    in_turns,
    median_curve,
    medians,
    ratio,
)
from loadtest.harness.servers import Services
from loadtest.rivals.installed import PROGRAMS, environment
from zzol_relay.loadtest.charts import line_chart

__all__ = ["compare_taps", "plot"]

_HIGHEST_MS = 100
_SOCKETIO = Dialect("/socket.io/?EIO=4&transport=websocket&room={channel}", "40", b"40{", '42%d["tap",%b]', b"2", b"3")


def compare_taps(names: Collection[str], rounds: int = 5, plan: Plan = FULL) -> dict[str, Figures]:
    """The medians of ``hub`` and ``socket.io``, as far as they are among ``names``. They take turns."""
    script = str(PROGRAMS / "socketio_taps.js")
    socketio = Program(
        lambda port, redis_url, config: ("node", script, port, redis_url),
        _SOCKETIO,
        {"NODE_PATH": environment()["NODE_PATH"]},
    )
    programs = {name: each for name, each in {"hub": SERVE, "socket.io": socketio}.items() if name in names}
    if not programs:
        return {}
    with Services("mariadb") as services, contextlib.ExitStack() as stack:
        tables = {name: stack.enter_context(Table(services, each, plan)).start() for name, each in programs.items()}
        in_turns(tables, Table.warm_up)
        costs, ladders = in_turns(tables, Table.cost, rounds), in_turns(tables, Table.ladder, rounds)
    figures = {name: medians(each) for name, each in costs.items()}
    for name, found in figures.items():
        curve = median_curve(ladders[name])
        found["taps_per_s"] = highest_rate(curve, QUICK_MS)
        found |= {f"{key}_at_{rate}": ms for rate, each in curve.items() for key, ms in each._asdict().items()}
    if len(figures) == 2:
        ours, theirs = figures["hub"], figures["socket.io"]
        ours["cpu_percent_of_socketio"] = 100 * ratio(costs["hub"], costs["socket.io"], "cpu_us_per_tap")
        if theirs["taps_per_s"]:
            ours["rate_percent_of_socketio"] = 100 * ours["taps_per_s"] / theirs["taps_per_s"]
    return figures


def plot(figures: Mapping[str, Figures]) -> str:
    """Latency against load, as an SVG. The colours can be read on white and on black."""
    lines = {
        f"{'zzol-relay' if name == 'hub' else name}, {what}": [
            (float(key.removeprefix(prefix)), ms) for key, ms in found.items() if key.startswith(prefix)
        ]
        for name, found in figures.items()
        for what, prefix in (("p99", "p99_ms_at_"), ("median", "p50_ms_at_"))
    }
    return line_chart(
        {name: _up_to_the_edge(points) for name, points in lines.items()},
        y_range=(0, _HIGHEST_MS),
        text="#8a8178",
        grid="#8a817855",
        colors=("#2f8d7a", "#86c5b8", "#c8552b", "#e5a68f"),
        font_family="system-ui, sans-serif",
        height=380,
        x_title="taps a second, each to five players",
        y_title="from a tap to its arrival (ms)",
    )


def _up_to_the_edge(points: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """End the line where it leaves the picture for good."""
    inside = max((index + 1 for index, (_, ms) in enumerate(points) if ms <= _HIGHEST_MS), default=0)
    kept = [(rate, min(ms, _HIGHEST_MS)) for rate, ms in points[:inside]]
    if 0 < inside < len(points):
        (rate, ms), (next_rate, next_ms) = points[inside - 1 : inside + 1]
        kept.append((rate + (next_rate - rate) * (_HIGHEST_MS - ms) / (next_ms - ms), _HIGHEST_MS))
    return kept
