"""Run the ``bench taps`` workload on ``zzol-relay serve`` and its alternatives.

A *tap* is a message that a client publishes to its room through Redis.

Each rate has its own prefix in the JSON keys:

- ``light.``: 500 taps per second, on all servers.
- No prefix: 1,000 taps per second, on ``hub`` and ``socket.io``.
- ``heavy.``: 4,000 taps per second, on ``hub`` and ``socket.io``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from loadtest.bench.tap_players import Dialect
from loadtest.bench.tap_testbed import (
    FULL,
    SERVE,
    TARGET_P99_MS,
    Figures,
    Plan,
    Program,
    Testbed,
    highest_rate,
    interleaved,
    median_curve,
    medians,
    ratio,
)
from loadtest.harness.servers import Services
from loadtest.rivals.installed import PROGRAMS, environment
from zzol_relay.loadtest.charts import line_chart

__all__ = ["TAP_SERVERS", "compare_taps", "plot"]

_PLOT_MAX_MS = 100
_LIGHT_RATE = 500
"""A rate that every server can sustain, in taps per second."""
_HEAVY_RATE = 4000
_PLAN = dataclasses.replace(FULL, rates=(_LIGHT_RATE, 750, *FULL.rates), seconds=1.5)
_SOCKETIO = Dialect("/socket.io/?EIO=4&transport=websocket&room={channel}", "40", b"40{", '42%d["tap",%b]', b"2", b"3")
_CHANNELS = Dialect("/", '{"join":"{channel}"}', b"joined", '{"id":%d,"tap":%b}', b"ping", b"pong")


class _Server(NamedTuple):
    """A server under test. ``colors`` are for its p99 and median lines, and are legible on both white and black."""

    program: Program
    colors: tuple[str, str]
    only_light: bool = False


def _rival(runner: Sequence[str], file: str, dialect: Dialect) -> Program:
    paths = {name: environment()[name] for name in ("NODE_PATH", "PYTHONPATH")}
    return Program(lambda port, redis_url, config: (*runner, str(PROGRAMS / file), port, redis_url), dialect, paths)


_PYTHON = (sys.executable, "-P")
TAP_SERVERS = {
    "hub": _Server(SERVE, ("#2f8d7a", "#86c5b8")),
    "socket.io": _Server(_rival(("node",), "socketio_taps.js", _SOCKETIO), ("#c8552b", "#e5a68f")),
    "channels": _Server(_rival(_PYTHON, "channels_taps.py", _CHANNELS), ("#8a5cc2", "#c0a8df"), only_light=True),
    "python-socketio": _Server(
        _rival(_PYTHON, "python_socketio_taps.py", _SOCKETIO), ("#3b7dd8", "#9dbeeb"), only_light=True
    ),
}


def compare_taps(names: Collection[str], rounds: int = 5, plan: Plan = _PLAN) -> dict[str, Figures]:
    """Measure the servers in ``names`` in interleaved rounds, and return their median figures.

    Figures prefixed with ``light.`` and ``heavy.`` are measured at 500 and 4,000 taps per second. Their unprefixed
    counterparts are measured at the plan's rate.
    """
    servers = {name: each for name, each in TAP_SERVERS.items() if name in names}
    if not servers:
        return {}
    figures: dict[str, Figures] = {name: {} for name in servers}
    with Services("mariadb") as services, contextlib.ExitStack() as stack:
        testbeds = {}
        for name, server in servers.items():
            its_plan = dataclasses.replace(plan, rate=_LIGHT_RATE) if server.only_light else plan
            testbeds[name] = stack.enter_context(Testbed(services, server.program, its_plan)).start()
        strong = {name: testbed for name, testbed in testbeds.items() if not servers[name].only_light}
        interleaved(testbeds, Testbed.warm_up)
        for prefix, rate, chosen in (
            ("light.", _LIGHT_RATE, testbeds),
            ("", plan.rate, strong),
            ("heavy.", _HEAVY_RATE, strong),
        ):
            for name, found in _costs(chosen, rate, rounds).items():
                figures[name] |= {prefix + key: value for key, value in found.items()}
        ladders = interleaved(testbeds, Testbed.latency_curve, rounds)
    for name, found in figures.items():
        curve = median_curve(ladders[name])
        found["taps_per_s"] = highest_rate(curve, TARGET_P99_MS)
        found |= {f"{key}_at_{rate}": ms for rate, each in curve.items() for key, ms in each._asdict().items()}
    their_rate = figures.get("socket.io", {}).get("taps_per_s")
    if "hub" in figures and their_rate:
        figures["hub"]["rate_percent_of_socketio"] = 100 * figures["hub"]["taps_per_s"] / their_rate
    return figures


def _costs(testbeds: Mapping[str, Testbed], rate: int, rounds: int) -> dict[str, Figures]:
    """Measure CPU time and latency at ``rate``. Also express the hub's figures as percentages of each rival's."""
    if not testbeds:
        return {}
    results = interleaved(testbeds, lambda testbed: testbed.cost(rate), rounds)
    figures = {name: medians(each) for name, each in results.items()}
    if "hub" not in testbeds:
        return figures
    for rival in [name for name in testbeds if name != "hub"]:
        in_key = rival.replace(".", "").replace("-", "_")
        for what, key in (("cpu", "cpu_us_per_tap"), ("p50", "p50_ms"), ("p99", "p99_ms")):
            figures["hub"][f"{what}_percent_of_{in_key}"] = 100 * ratio(results["hub"], results[rival], key)
    return figures


def plot(figures: Mapping[str, Figures]) -> str:
    """Return an SVG chart of latency against load."""
    lines = {
        f"{'zzol-relay' if name == 'hub' else name}, {what}": [
            (float(key.removeprefix(prefix)), ms) for key, ms in found.items() if key.startswith(prefix)
        ]
        for name, found in figures.items()
        for what, prefix in (("p99", "p99_ms_at_"), ("median", "p50_ms_at_"))
    }
    return line_chart(
        {name: _clip_to_chart(points) for name, points in lines.items()},
        y_range=(0, _PLOT_MAX_MS),
        text="#8a8178",
        grid="#8a817855",
        colors=[color for name in figures for color in TAP_SERVERS[name].colors],
        font_family="system-ui, sans-serif",
        height=380,
        legend_columns=4,
        truncate_legend=-1,
        x_title="taps a second, each to five players",
        y_title="from a tap to its arrival (ms)",
    )


def _clip_to_chart(points: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """Clip a line to the top of the chart, ending it where it crosses that edge for the last time."""
    inside = max((index + 1 for index, (_, ms) in enumerate(points) if ms <= _PLOT_MAX_MS), default=0)
    kept = [(rate, min(ms, _PLOT_MAX_MS)) for rate, ms in points[:inside]]
    if 0 < inside < len(points):
        (rate, ms), (next_rate, next_ms) = points[inside - 1 : inside + 1]
        kept.append((rate + (next_rate - rate) * (_PLOT_MAX_MS - ms) / (next_ms - ms), _PLOT_MAX_MS))
    return kept
