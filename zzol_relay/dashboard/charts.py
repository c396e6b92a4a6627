"""The overview's charts, which have one bar for each minute of the last hour."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

from zzol_relay.operations.formatting import format_duration, format_rate
from zzol_relay.operations.last_hour import LastHour, Minutes

_MIN_BAR_PERCENT = 2.0
"""Minimum bar height, so that small nonzero values stay visible."""


class Bar(NamedTuple):
    """One bar. ``position`` is in minutes from the left edge, and ``height`` is a percentage."""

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
