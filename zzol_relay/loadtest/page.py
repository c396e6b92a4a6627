"""Render the result as a self-contained HTML file."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from datetime import datetime

from jinja2 import Environment, FileSystemLoader

from zzol_relay.loadtest.charts import TEMPLATES, FaultMark, distribution_chart, linear_chart, log_chart
from zzol_relay.loadtest.machine import machine_line
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.result import INPUT_OUTCOMES, Result
from zzol_relay.version import __version__

PAGES = Environment(loader=FileSystemLoader(TEMPLATES), autoescape=True, trim_blocks=True, lstrip_blocks=True)
_MAX_POINTS = 300
_LEGEND = {"truncate_legend": 40, "legend_columns": 3}
"""Leaves room for the names that the tables use."""


def footer() -> str:
    return f"{datetime.now().astimezone():%Y-%m-%d %H:%M %Z} · zzol-relay {__version__} · {machine_line()}"


def render(result: Result) -> str:
    seconds = result.whole_seconds
    step = max(1, -(-seconds // _MAX_POINTS))
    spans = [range(first, min(seconds, first + step)) for first in range(0, seconds, step)]
    meters = [Meter() for _ in spans]
    for meter, span in zip(meters, spans, strict=True):
        for second in span:
            meter.add(result.timeline[second])

    def over_time(value: Callable[[Meter, range], float | None]) -> list[tuple[float, float | None]]:
        """Plot each value across its whole time span, so that even an isolated value is visible."""
        values = [(span, value(meter, span)) for meter, span in zip(meters, spans, strict=True)]
        return [(float(x), y) for span, y in values for x in (span.start, span.stop)]

    def latency(metric: str, fraction: float) -> list[tuple[float, float | None]]:
        return over_time(lambda meter, _: meter.percentile(metric, fraction))

    def rates(**names: str) -> dict[str, list[tuple[float, float | None]]]:
        def of(name: str) -> list[tuple[float, float | None]]:
            return over_time(lambda meter, span: meter.counts[name] / len(span))

        return {label: of(name) for name, label in names.items() if any(meter.counts[name] for meter in meters)}

    marks = [FaultMark(kind, at, over) for kind, at, over in result.faults]
    bands = [(f"stage {each.stage.number}", each.stage.start, each.end) for each in result.stages]
    took = result.total.took
    latencies = {
        f"{label}: p{p}": latency(metric, p / 100) for label, metric in result.plotted.items() for p in (50, 99)
    }
    distributions = {
        label: took[metric].percentile for label, metric in result.distribution_metrics.items() if took.get(metric)
    }
    for meter in meters:
        meter.counts["refused"] -= meter.counts["internal errors"]
    outcomes = INPUT_OUTCOMES | {"internal errors": "with an internal error"}
    inputs = rates(
        **{name: f"{result.input_name} {label}" for name, label in outcomes.items()},
        sends="sends",
        committed="transactions committed",
        failed="transactions failed",
    )
    cpu = over_time(
        lambda _, span: max(100 * statistics.fmean(of[span.start : span.stop]) for of in result.cpu.values())
    )
    return PAGES.get_template("loadtest.html").render(
        result=result,
        footer=footer(),
        plots=[
            ("Latency over time, ms", log_chart(latencies, marks, bands=bands, **_LEGEND)),
            ("Latency by percentile, ms", distribution_chart(distributions, **_LEGEND)),
            ("Requests per second", linear_chart(inputs, marks, bands=bands, **_LEGEND)),
            ("Deliveries per second", linear_chart(rates(delivered="deliveries"), marks, bands=bands)),
            ("Connected players", linear_chart(rates(inside="players"), marks, bands=bands)),
            ("Load generator CPU, % of a core", linear_chart({"busiest process": cpu}, marks, bands=bands)),
        ],
    )
