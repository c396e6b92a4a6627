"""Render a load test's result as a self-contained HTML file."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, select_autoescape
from markupsafe import Markup

from loadtest.game.result import ERROR_LEGEND, FAULT_COLUMNS, Result, means, peaks
from loadtest.game.samples import COMMIT, CREATE, INPUT, JOIN, MOVE, WAY_MEANINGS, WAYS, Samples
from loadtest.harness.measuring import percentile
from zzol_relay.loadtest.charts import TEMPLATES, FaultMark, distribution_chart, linear_chart, log_chart

__all__ = ["render"]

_TEMPLATES = Environment(
    loader=FileSystemLoader([Path(__file__).with_name("templates"), TEMPLATES]), autoescape=select_autoescape(),
    trim_blocks=True, lstrip_blocks=True,
)  # fmt: skip


def render(result: Result) -> str:
    """Return the HTML report."""
    seconds = max(1, int(result.seconds))
    samples, began = result.samples, result.began
    faults = [FaultMark(str(one.fault), one.at, one.at + one.lasted) for one in result.recoveries]

    def over_time(way: str, share: float) -> list[tuple[float, float | None]]:
        each = samples.by_second(way, began, seconds)
        return [(at, percentile(took, share) if took else None) for at, took in enumerate(each)]

    latency = {
        f"{WAYS[way]}: p{percent}": over_time(way, percent / 100) for way in (INPUT, COMMIT) for percent in (50, 99)
    }
    rates = {
        WAYS[way]: [(float(at), float(len(took))) for at, took in enumerate(samples.by_second(way, began, seconds))]
        for way in (MOVE, INPUT, CREATE, JOIN)
    }
    rates["errors"] = [(float(at), float(n)) for at, n in enumerate(samples.errors_by_second(began, seconds))]
    parts = sorted({part for reading in result.readings for part in reading.cpu})
    cpu = {part: [(one.at - began, one.cpu.get(part)) for one in result.readings[1:]] for part in parts}
    waiting = {
        "backlog": [(one.at - began, None if one.waiting is None else float(one.waiting)) for one in result.readings]
    }
    return _TEMPLATES.get_template("report.html").render(
        result=result,
        ways=WAYS,
        meanings=WAY_MEANINGS,
        fault_columns=FAULT_COLUMNS,
        error_legend=ERROR_LEGEND,
        cpu=means([one.cpu for one in result.readings]),
        rss=peaks([one.rss_mib for one in result.readings]),
        plots=[
            ("Latency over time, ms", log_chart(latency, faults, truncate_legend=40, legend_columns=3)),
            ("Latency by percentile, ms", _distribution(samples)),
            ("Samples and errors per second", linear_chart(rates, faults)),
            ("Events waiting in the outbox", linear_chart(waiting, faults)),
            ("CPU, cores", linear_chart(cpu, faults)),
        ],
    )


def _distribution(samples: Samples) -> Markup:
    ways = (INPUT, COMMIT, CREATE, JOIN, MOVE)
    return distribution_chart(
        {WAYS[way]: partial(percentile, samples.took[way]) for way in ways if way in samples.took}
    )
