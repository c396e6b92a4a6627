"""Values and charts for the templates."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from markupsafe import Markup

from zzol_relay.core.data import format_data
from zzol_relay.operations.deployment_state import Point
from zzol_relay.operations.formatting import format_count, format_duration, format_relative

__all__ = ["Chart", "charts", "format_rate", "format_size", "parse_number", "pretty", "relative_time"]

_WIDTH, _HEIGHT = 300, 72
_LONGEST = 256 * 1024


def format_rate(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.1f}" if number else "0"


def format_size(value: int) -> str:
    """Bytes, as ``5.0 MiB``."""
    for size, unit in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if value >= size:
            return f"{value / size:.1f} {unit}"
    return f"{value} B"


def parse_number(text: str) -> int | None:
    """A number from an address or a form. None for anything else."""
    return int(text) if text.isdecimal() and len(text) < 19 else None


def relative_time(moment: datetime | float | None) -> str:
    """``3 min ago``, with the exact time as its tooltip."""
    if moment is None:
        return "–"
    at = moment if isinstance(moment, datetime) else datetime.fromtimestamp(moment, UTC)
    element = Markup('<time datetime="{0}Z" title="{0}">{1}</time>')
    return element.format(f"{at:%Y-%m-%d %H:%M:%S}", format_relative(at))


def pretty(payload: bytes) -> str:
    """Indented JSON, or the text itself if it is not JSON. At most 256 KiB."""
    try:
        text = format_data(payload, indent=2)
    except ValueError:
        text = payload.decode(errors="replace")
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]}\n… and {len(text) - _LONGEST:,} characters more"


@dataclasses.dataclass(frozen=True, slots=True)
class Chart:
    """A chart of the last minutes. ``area`` and ``line`` are SVG paths in a box of 300 × 72, and empty without data."""

    title: str
    last: str
    top: str
    since: str
    area: str
    line: str


def charts(history: Sequence[Point]) -> list[Chart]:
    at = [point.at for point in history]
    return [
        _chart("Backlog", at, [point.backlog for point in history], format_count),
        _chart("Oldest unpublished", at, [point.oldest for point in history], format_duration),
        _chart("Published / s", at, [sum(point.rates.values()) for point in history], format_rate),
        _chart("Commit to publish, p95", at, [point.quantiles[1] for point in history], format_duration),
    ]


def _chart(title: str, at: Sequence[float], values: Sequence[float | None], show: Callable[[Any], str]) -> Chart:
    known = [value for value in values if value is not None]
    last, top = ("-" if value is None else show(value) for value in (values[-1], max(known, default=None)))
    since = f"{format_duration(at[-1] - at[0])} ago" if len(at) > 1 else ""
    pieces = _pieces(at, values, max(known) or 1.0) if len(known) > 1 and at[-1] > at[0] else []
    paths = [(piece, " L".join(f"{x:.1f},{y:.1f}" for x, y in piece)) for piece in pieces]
    line = " ".join(f"M{path}" for _, path in paths)
    area = " ".join(f"M{piece[0][0]:.1f},{_HEIGHT} L{path} L{piece[-1][0]:.1f},{_HEIGHT} Z" for piece, path in paths)
    return Chart(title, last, top, since, area, line)


def _pieces(at: Sequence[float], values: Sequence[float | None], top: float) -> list[list[tuple[float, float]]]:
    """The points of each unbroken line. A line breaks where a value is missing or where nobody looked for 30 s."""
    pieces: list[list[tuple[float, float]]] = [[]]
    before = at[0]
    for moment, value in zip(at, values, strict=True):
        if value is None or moment - before > 30.0:
            pieces.append([])
        if value is not None:
            x = (moment - at[0]) / (at[-1] - at[0]) * _WIDTH
            pieces[-1].append((x, _HEIGHT - 2 - value / top * (_HEIGHT - 6)))
        before = moment
    return [piece for piece in pieces if piece]
