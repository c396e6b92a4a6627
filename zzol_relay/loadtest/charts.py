"""Draw line charts as script-free SVG."""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from markupsafe import Markup
from pygal import XY
from pygal.style import Style

# Remove pygal's plugin finder. It uses an API that Python 3.12 dropped, and would make every failed import warn.
sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__name__ != "PluginImportFixer"]

TEMPLATES = Path(__file__).with_name("templates")

_Point = tuple[float, float | None]
_Lines = Mapping[str, Sequence[_Point]]
_MIN_MS = 0.1
_QUANTILES = (0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999)
_WIDTH = 900
_PHONE_WIDTH = 380
_MARGIN = 12
_AXIS = 100
"""Maximum width taken up by the y-axis and the margins."""
_LETTER = 7.5
_ROW = 16
"""Height of a row of labels. ``_LETTER`` is the width of one character, allowing for wide fonts."""


class FaultMark(NamedTuple):
    """A fault on the time axis, drawn as dashed lines at its start and end, with its name above the start."""

    name: str
    began: float
    ended: float


class _Label(NamedTuple):
    text: str
    x: float
    row: int
    anchor: str


def line_chart(
    lines: Mapping[str, Sequence[_Point]],
    *,
    y_range: tuple[float, float],
    marks: tuple[str, Sequence[float]] = ("", ()),
    labels: Sequence[tuple[str, float]] = (),
    bands: Sequence[tuple[str, float, float]] = (),
    text: str,
    grid: str,
    colors: Sequence[str],
    width: int = _WIDTH,
    **options: Any,
) -> str:
    """Render a line chart as SVG.

    ``marks`` gives the legend name and the x positions of vertical dashed lines, and ``labels`` are drawn above those
    lines. ``bands`` gives the name, start and end of consecutive x ranges, which are shaded alternately. ``text``,
    ``grid`` and ``colors`` are CSS colors. ``options`` are passed to pygal.
    """
    style = Style(
        background="transparent",
        plot_background="transparent",
        foreground=text,
        foreground_strong=text,
        foreground_subtle=grid,
        guide_stroke_color=grid,
        major_guide_stroke_color=grid,
        colors=tuple(colors),
        opacity="1",
        font_family=options.pop("font_family", "inherit"),
        label_font_size=12,
        major_label_font_size=12,
        legend_font_size=13,
        title_font_size=15,
    )
    # An x-axis title needs a larger margin, or pygal pushes the legend off the bottom of the image.
    bottom = 44 if "x_title" in options else 16
    legend_columns = options.pop("legend_columns", len(lines) + 1)
    show_dots = options.pop("show_dots", False)
    xs = [*marks[1], *(x for points in lines.values() for x, _ in points)]
    placed = _place(labels, xs, width - _AXIS)
    label_rows = len({label.row for label in placed})
    rows = label_rows + bool(bands)
    if rows:
        options["height"] += rows * _ROW
        options["margin_top"] = _MARGIN + rows * _ROW
    plot = XY(
        style=style, js=[], disable_xml_declaration=True, show_dots=show_dots, width=width, legend_at_bottom=True,
        legend_at_bottom_columns=legend_columns, legend_box_size=10, margin=_MARGIN, margin_bottom=bottom,
        stroke_style={"width": 2.5, "linejoin": "round"}, no_data_text="nothing measured", range=y_range, **options,
    )  # fmt: skip
    for name, points in lines.items():
        plot.add(name, points, allow_interruptions=True)
    name, times = marks
    if times:
        low, high = y_range
        vertical = [point for x in times for point in ((x, low), (x, high), (x, None))]
        plot.add(name, vertical, stroke_style={"width": 1.2, "dasharray": "4,3"}, allow_interruptions=True)
    plot.add_xml_filter(lambda root: _add_labels(root, plot, placed, colors[-1]))
    plot.add_xml_filter(lambda root: _add_bands(root, plot, bands, text, row=label_rows))
    plot.add_xml_filter(_remove_scripts)
    return str(plot.render(is_unicode=True))


def distribution_chart(percentiles: Mapping[str, Callable[[float], float]], **options: Any) -> Markup:
    """Plot latency by percentile, spacing p90, p99 and p99.9 evenly so that the tail is visible."""
    lines = {
        name: [(float(at), of(fraction)) for at, fraction in enumerate(_QUANTILES)] for name, of in percentiles.items()
    }
    labels = [{"value": at, "label": f"p{fraction * 100:g}"} for at, fraction in enumerate(_QUANTILES)]
    return log_chart(lines, (), x_labels=labels, x_title="percentile", **options)


def linear_chart(lines: _Lines, faults: Sequence[FaultMark], **options: Any) -> Markup:
    """Draw a chart with a linear y-axis, for a page that uses ``base.css``."""
    high = max((y for points in lines.values() for _, y in points if y is not None), default=1.0) or 1.0
    unit = 10.0 ** math.floor(math.log10(high / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= high * 0.999)
    labels = [{"value": step * n, "label": f"{step * n:,g}"} for n in range(int(high / step) + 2)]
    return _draw(lines, (0.0, step * (len(labels) - 1)), labels, faults, **options)


def log_chart(lines: _Lines, faults: Sequence[FaultMark], **options: Any) -> Markup:
    """Draw a chart with a logarithmic y-axis.

    The values are scaled here because pygal's logarithmic mode would affect the x-axis too.
    """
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
    lines: _Lines, y_range: tuple[float, float], y_labels: Sequence[Any], faults: Sequence[FaultMark], **options: Any
) -> Markup:
    measured = {name: points for name, points in lines.items() if any(y is not None for _, y in points)}
    if not measured:
        # pygal fails if an axis has labels but no values.
        return Markup('<p class="quiet">Nothing was measured.</p>')
    # Use the page's CSS variables so that the colors follow light and dark mode.
    colors = [*(f"var(--c{1 + index % 6})" for index in range(len(measured))), "var(--cm)"]
    marks = ("fault", [x for fault in faults for x in (fault.began, fault.ended)])
    draw = functools.partial(
        line_chart, measured, y_range=y_range, marks=marks, labels=[(fault.name, fault.began) for fault in faults],
        text="var(--quiet)", grid="var(--line)", colors=colors, height=320, y_labels=y_labels,
        **{"x_title": "seconds", **options},
    )  # fmt: skip
    # Scaling the wide chart down to a phone would make its text unreadable, so the page has both.
    narrow = draw(width=_PHONE_WIDTH, legend_columns=1, height=220 + 22 * len(measured), truncate_label=-1)
    # This is safe because pygal escapes its input.
    return Markup(f'<div class="narrow">{narrow}</div><div class="wide">{draw()}</div>')  # noqa: S704


def _place(labels: Sequence[tuple[str, float]], xs: Sequence[float], room: float) -> list[_Label]:
    """Put each label in the lowest row where it fits, right-aligning those that would overflow the chart."""
    if not labels:
        return []
    first = min(xs)
    span = (max(xs) - first) or 1.0
    placed = []
    ends_of_rows: list[float] = []
    for text, x in sorted(labels, key=lambda label: label[1]):
        width = (len(text) + 1) * _LETTER
        left = (x - first) / span * room
        anchor = "start"
        if left + width > room:
            anchor = "end"
            left -= width
        row = next((number for number, end in enumerate(ends_of_rows) if end <= left), len(ends_of_rows))
        if row == len(ends_of_rows):
            ends_of_rows.append(0.0)
        ends_of_rows[row] = left + width
        placed.append(_Label(text, x, row, anchor))
    return placed


def _add_labels(root: Any, plot: Any, labels: Sequence[_Label], color: str) -> Any:
    """Label the fault lines, which pygal can't do itself.

    This must run as an XML filter, because pygal can only map x values to coordinates while rendering.
    """
    for label in labels:
        style = f"fill: {color}; font-size: 12px; text-anchor: {label.anchor}"
        place = {"x": plot.view.x(label.x), "y": -3 - label.row * _ROW}
        node = plot.svg.node(plot.nodes["plot"], "text", class_="mark", style=style, **place)
        node.text = label.text
    return root


def _add_bands(root: Any, plot: Any, bands: Sequence[tuple[str, float, float]], color: str, *, row: int) -> Any:
    """Shade every other band, and name each band in this row of labels above the plot."""
    for index, (name, start, end) in enumerate(bands):
        left = plot.view.x(start)
        width = plot.view.x(end) - left
        if index % 2:
            top = -(row + 1) * _ROW
            size = {"width": width, "height": plot.view.height - top}
            style = f"fill: {color}; fill-opacity: .12"
            plot.svg.node(plot.nodes["plot"], "rect", style=style, x=left, y=top, **size)
        style = f"fill: {color}; font-size: 12px; text-anchor: middle"
        place = {"x": left + width / 2, "y": -3 - row * _ROW}
        node = plot.svg.node(plot.nodes["plot"], "text", class_="band", style=style, **place)
        # In a narrow band, "stage 3" becomes "3".
        has_room = len(name) * _LETTER < width
        node.text = name if has_room else name.rpartition(" ")[2]
    return root


def _remove_scripts(root: Any) -> Any:
    for parent in root.iter():
        # str() is needed because the tag of an XML comment isn't a string.
        for child in [each for each in parent if str(each.tag).rpartition("}")[2] == "script"]:
            parent.remove(child)
    return root
