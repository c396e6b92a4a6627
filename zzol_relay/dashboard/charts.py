"""The bar charts of the overview (one bar per minute) and of the History page (one per hour or day)."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from datetime import datetime
from typing import Any, NamedTuple

from zzol_relay.operations.formatting import format_duration, format_rate
from zzol_relay.operations.statistics.history import History
from zzol_relay.operations.statistics.last_hour import LastHour, Minutes

_MIN_BAR_PERCENT = 2.0
"""Minimum bar height, so that small nonzero values stay visible."""


class Bar(NamedTuple):
    """One bar. ``position`` is in bars from the left edge, and ``height`` is a percentage."""

    position: int
    height: float
    label: str


@dataclasses.dataclass(frozen=True, slots=True)
class Chart:
    """A bar chart. ``top`` is the highest value. ``unknown`` are the positions of minutes without data."""

    title: str
    top: str
    bars: list[Bar]
    unknown: list[int]
    is_estimate: bool


def charts(hour: LastHour) -> list[Chart]:
    return [
        _chart("Outbox backlog", hour.waiting, "{:,.0f}".format, hour.is_estimate),
        # Scale to at least one second, or a healthy hour's millisecond waits would fill the chart like an outage.
        _chart("Longest outbox wait", hour.longest_wait, format_duration, hour.is_estimate, scale=1.0),
        _chart("New dead letters", hour.dead_letters, "{:,.0f}".format, is_estimate=False),
        _chart("Published / s", hour.published, format_rate, hour.is_estimate),
    ]


def _chart(title: str, minutes: Minutes, show: Callable[[Any], str], is_estimate: bool, scale: float = 0.0) -> Chart:
    top = max((value for value in minutes if value is not None), default=None)
    bars, unknown = [], []
    for ago, value in enumerate(minutes):
        position = len(minutes) - 1 - ago
        if value is None:
            unknown.append(position)
        elif value and top:
            height = round(max(_MIN_BAR_PERCENT, 100 * value / max(top, scale)), 1)
            bars.append(Bar(position, height, f"{f'{ago} min ago' if ago else 'last minute'}: {show(value)}"))
    return Chart(title, "-" if top is None else show(top), bars, unknown, is_estimate)


class Tick(NamedTuple):
    position: int
    label: str


class Gap(NamedTuple):
    """Adjacent steps in which nothing was recorded."""

    position: int
    width: int
    label: str


class TimeAxis(NamedTuple):
    """What all charts of a period share. ``step`` names the time that one bar covers."""

    step: str
    ticks: list[Tick]
    gaps: list[Gap]


class HistoryChart(NamedTuple):
    """``top`` is the highest value, and ``peak`` says when it was first reached."""

    total: int
    top: int
    peak: str
    bars: list[Bar]


def format_hour(moment: datetime) -> str:
    return f"{_format_day(moment)}, {moment:%H:%M}"


def _format_day(moment: datetime) -> str:
    return f"{moment:%b} {moment.day}"


def _step_label(history: History, step: int) -> str:
    start = history.start_of(step)
    return format_hour(start) if history.period.hours_per_step == 1 else _format_day(start)


def history_chart(history: History, values: list[int]) -> HistoryChart:
    top = max(values)
    bars = []
    for step, value in enumerate(values):
        if value > 0:
            height = round(max(_MIN_BAR_PERCENT, 100 * value / top), 1)
            bars.append(Bar(step, height, f"{_step_label(history, step)}: {value:,}"))
    peak = f"{top:,} on {_step_label(history, values.index(top))}"
    return HistoryChart(sum(values), top, peak, bars)


def time_axis(history: History) -> TimeAxis:
    steps = range(history.period.steps)
    # A label starts at its tick, so there is no room for one near the right edge.
    labeled = steps[: len(steps) * 7 // 8]
    ticks = [Tick(step, label) for step in labeled if (label := _tick_label(history, step))]
    gaps = []
    for is_recorded, group in itertools.groupby(steps, key=lambda step: history.recorded[step] > 0):
        if not is_recorded:
            empty = list(group)
            times = _step_label(history, empty[0])
            if len(empty) > 1:
                times += f" through {_step_label(history, empty[-1])}"
            gaps.append(Gap(empty[0], len(empty), f"{times}: nothing recorded"))
    return TimeAxis("hour" if history.period.hours_per_step == 1 else "day", ticks, gaps)


def _tick_label(history: History, step: int) -> str | None:
    """Label every sixth hour of a day, every other midnight of a week, and every third week of a longer period."""
    start = history.start_of(step)
    if history.period.hours_per_step > 1:
        return _format_day(start) if step % 21 == 0 else None
    if history.period.steps > 24:
        is_even_day = step // 24 % 2 == 0
        return _format_day(start) if start.hour == 0 and is_even_day else None
    if start.hour == 0:
        return _format_day(start)
    return f"{start:%H}:00" if start.hour % 6 == 0 else None
