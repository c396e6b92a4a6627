"""The result of a load test as one HTML file, which needs nothing else."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, select_autoescape
from markupsafe import Markup

from loadtest.game.result import Result, means, peaks
from loadtest.game.samples import COMMIT, CREATE, INPUT, JOIN, MOVE, WAYS, Samples
from loadtest.harness.charts import line_chart
from loadtest.harness.measuring import percentile

__all__ = ["render"]

_TEMPLATES = Environment(
    loader=FileSystemLoader(Path(__file__).with_name("templates")), autoescape=select_autoescape(), trim_blocks=True,
    lstrip_blocks=True,
)  # fmt: skip
_MIN_MS = 0.1
_SHARES = (0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999)

_Lines = Mapping[str, Sequence[tuple[float, float | None]]]


def render(result: Result) -> str:
    """The page."""
    seconds = max(1, int(result.seconds))
    samples, began = result.samples, result.began
    faults = [moment for one in result.recoveries for moment in (one.at, one.at + one.lasted)]

    def over_time(way: str, share: float) -> list[tuple[float, float | None]]:
        each = samples.by_second(way, began, seconds)
        return [(at, percentile(took, share) if took else None) for at, took in enumerate(each)]

    latency = {
        "input p50": over_time(INPUT, 0.5), "input p99": over_time(INPUT, 0.99),
        "commit p50": over_time(COMMIT, 0.5), "commit p99": over_time(COMMIT, 0.99),
    }  # fmt: skip
    rates = {
        name: [(float(at), float(len(took))) for at, took in enumerate(samples.by_second(way, began, seconds))]
        for name, way in (("taps asked for", MOVE), ("inputs heard", INPUT), ("rooms made", CREATE), ("joins", JOIN))
    }
    rates["errors"] = [(float(at), float(n)) for at, n in enumerate(samples.errors_by_second(began, seconds))]
    parts = sorted({part for reading in result.readings for part in reading.cpu})
    cpu = {part: [(one.at - began, one.cpu.get(part)) for one in result.readings[1:]] for part in parts}
    waiting = {
        "waiting in the outbox": [
            (one.at - began, None if one.waiting is None else float(one.waiting)) for one in result.readings
        ]
    }
    return _TEMPLATES.get_template("report.html").render(
        result=result,
        ways=WAYS,
        cpu=means([one.cpu for one in result.readings]),
        rss=peaks([one.rss_mib for one in result.readings]),
        plots=[
            ("Latency over time, ms", _log_chart(latency, faults)),
            ("Latency as a distribution, ms", _distribution(samples)),
            ("A second's work", _chart(rates, faults)),
            ("Backlog", _chart(waiting, faults)),
            ("CPUs in use", _chart(cpu, faults)),
        ],
    )


def _distribution(samples: Samples) -> Markup:
    """Percentiles, with the same distance between 90 %, 99 % and 99.9 %, so that the slowest samples can be seen."""
    at: Callable[[float], int] = _SHARES.index
    lines = {
        name: [(float(at(share)), percentile(samples.took[way], share)) for share in _SHARES]
        for name, way in (("input", INPUT), ("commit", COMMIT), ("create", CREATE), ("join", JOIN), ("tap", MOVE))
        if way in samples.took
    }
    return _log_chart(lines, (), x_labels=[{"value": at(share), "label": f"{share * 100:g} %"} for share in _SHARES])


def _chart(lines: _Lines, faults: Sequence[float]) -> Markup:
    high = max((y for points in lines.values() for _, y in points if y is not None), default=1.0) or 1e-9
    labels = [{"value": high * n / 4, "label": f"{high * n / 4:.3g}"} for n in range(5)]
    return _draw(lines, (0.0, high), labels, faults)


def _log_chart(lines: _Lines, faults: Sequence[float], **options: Any) -> Markup:
    """The y axis is logarithmic. pygal's own logarithm would apply to x as well."""
    scaled = {
        name: [(x, None if y is None else math.log10(max(y, _MIN_MS))) for x, y in points]
        for name, points in lines.items()
    }
    values = [y for points in scaled.values() for _, y in points if y is not None] or [0.0]
    low = math.floor(min(values))
    high = max(math.ceil(max(values)), low + 1)
    labels = [{"value": n, "label": f"{10.0**n:g}"} for n in range(low, high + 1)]
    return _draw(scaled, (low, high), labels, faults, **options)


def _draw(
    lines: _Lines, y_range: tuple[float, float], y_labels: Sequence[Any], faults: Sequence[float], **options: Any
) -> Markup:
    measured = {name: points for name, points in lines.items() if any(y is not None for _, y in points)}
    # The colours are variables of the page, so that they follow its light and dark mode.
    colors = [*(f"var(--c{1 + index % 6})" for index in range(len(measured))), "var(--cm)"]
    svg = line_chart(
        measured, y_range=y_range, marks=("faults", faults), text="var(--quiet)", grid="var(--line)", colors=colors,
        height=300, y_labels=y_labels, **options,
    )  # fmt: skip
    # The library escapes what it is given.
    return Markup(svg)
