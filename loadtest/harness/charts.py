"""Draws line charts as SVG without scripts."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from pygal import XY
from pygal.style import Style

__all__ = ["line_chart"]

# pygal leaves a finder for plugins here, which Python 3.12 does not support: every failed import would warn.
sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__name__ != "PluginImportFixer"]

_Point = tuple[float, float | None]


def line_chart(
    lines: Mapping[str, Sequence[_Point]],
    *,
    y_range: tuple[float, float],
    marks: tuple[str, Sequence[float]] = ("", ()),
    text: str,
    grid: str,
    colors: Sequence[str],
    **options: Any,
) -> str:
    """Lines over x. ``marks`` are a name, and the x of vertical dashed lines.

    ``text``, ``grid`` and ``colors`` are CSS colours. ``options`` go to pygal.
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
    # With a title under the axis, pygal puts the legend below the edge of the picture.
    bottom = 44 if "x_title" in options else 16
    plot = XY(
        style=style, js=[], disable_xml_declaration=True, show_dots=False, width=900, legend_at_bottom=True,
        legend_at_bottom_columns=len(lines) + 1, legend_box_size=10, margin=12, margin_bottom=bottom,
        stroke_style={"width": 2.5, "linejoin": "round"}, no_data_text="nothing measured", range=y_range, **options,
    )  # fmt: skip
    for name, points in lines.items():
        plot.add(name, points, allow_interruptions=True)
    name, times = marks
    if times:
        low, high = y_range
        vertical = [point for x in times for point in ((x, low), (x, high), (x, None))]
        plot.add(name, vertical, stroke_style={"width": 1.2, "dasharray": "4,3"}, allow_interruptions=True)
    plot.add_xml_filter(_remove_scripts)
    return str(plot.render(is_unicode=True))


def _remove_scripts(root: Any) -> Any:
    for parent in root.iter():
        # Comments have no name.
        for child in [each for each in parent if str(each.tag).rpartition("}")[2] == "script"]:
            parent.remove(child)
    return root
