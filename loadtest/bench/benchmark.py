"""What a benchmark is, and how its result is printed: as a table and as JSON."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypeVar

from rich.table import Table

from loadtest.harness.servers import Services
from zzol_relay.loadtest.machine import machine_line

__all__ = ["Aim", "Benchmark", "Findings", "Options", "Report", "overview"]

_T = TypeVar("_T")
_MAX_COLUMNS = 8
"""With more figures, a table has a row for each, and a column for each variant."""


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    """The size of a benchmark run.

    With ``quick`` a benchmark only shows that it runs. 0 selects the benchmark's default.
    """

    quick: bool = False
    rounds: int = 0
    seconds: float = 0.0
    events: int = 0
    baseline: str = ""
    """A commit to compare with."""

    def choose(self, quick: _T, full: _T) -> _T:
        """One of two values, depending on ``quick``."""
        return quick if self.quick else full


@dataclasses.dataclass(frozen=True, slots=True)
class Aim:
    """A regression threshold: the figure must be at most, or at least, ``bound``.

    Today's code must keep the bound with room to spare. Prefer a ratio to a baseline of the same run, and allow it a
    third more than it needs. An absolute time or rate depends on the machine, so allow it two or three times as much.
    A bound of 0 is a promise, such as that no event is lost.
    """

    value: float
    kind: Literal["at most", "at least"]
    bound: float

    @property
    def met(self) -> bool:
        """Whether it keeps its bound."""
        return self.value <= self.bound if self.kind == "at most" else self.value >= self.bound

    def verdict(self, quick: bool) -> str:
        """The label for the table. A quick run is too short to evaluate anything but correctness guarantees."""
        if quick and self.bound:
            return "not judged"
        return "ok" if self.met else "REGRESSION"


@dataclasses.dataclass(frozen=True, slots=True)
class Findings:
    """The results of a benchmark. ``variants`` has the figures of each variant.

    ``aims`` and ``figures`` are about the whole benchmark, and so are ``names``, the non-numeric results.
    ``settings`` says how it was measured.
    """

    settings: Mapping[str, Any]
    variants: Mapping[str, Mapping[str, float]]
    aims: Mapping[str, Aim]
    figures: Mapping[str, float] = dataclasses.field(default_factory=dict)
    names: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Benchmark:
    """A benchmark, with a ``summary`` for the list and a description of each variant.

    ``database_options`` go to its database server. The variants in ``second_table`` are printed apart.
    Each of the ``groups`` of variants is printed in a table of its own.
    """

    name: str
    summary: str
    run: Callable[[Services, Options], Findings]
    variants: Mapping[str, str]
    database_options: tuple[str, ...] = ()
    second_table: tuple[str, ...] = ()
    groups: tuple[tuple[str, ...], ...] = ()

    def measure(self, services: Services, options: Options) -> Report:
        """Run it on these services."""
        findings = self.run(services, options)
        return Report(self, options.quick, findings, services.settings(), services.versions())


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """The results of a benchmark, with the context that is needed to interpret them."""

    benchmark: Benchmark
    quick: bool
    findings: Findings
    settings: Mapping[str, Any]
    versions: Mapping[str, str]

    def as_json(self) -> dict[str, Any]:
        """One JSON object. ``aims``, ``figures`` and ``names`` are top-level keys."""
        found = self.findings
        return {
            "bench": self.benchmark.name,
            "quick": self.quick,
            **_nested({**found.figures, **{name: aim.value for name, aim in found.aims.items()}}),
            **found.names,
            "aims": {name: {"bound": aim.bound, "kind": aim.kind, "met": aim.met} for name, aim in found.aims.items()},
            "variants": {
                name: {"what": self.benchmark.variants[name], **_nested(figures)}
                for name, figures in found.variants.items()
            },
            "settings": {**self.settings, **found.settings},
            "versions": self.versions,
        }

    def as_tables(self) -> list[Table]:
        """The figures of each variant, and the aims below them."""
        first = dict(self.findings.variants)
        second = {name: first.pop(name) for name in self.benchmark.second_table}
        groups = [{name: first.pop(name) for name in group} for group in self.benchmark.groups]
        tables = [self._table_of(variants) for variants in (first, second, *groups) if variants]
        names = [f"{name} = {value}" for name, value in self.findings.names.items()]
        aims = [
            f"{name} = {aim.value:.2f}, {aim.kind} {aim.bound:g}: {aim.verdict(self.quick)}"
            for name, aim in self.findings.aims.items()
        ]
        tables[-1].caption = "\n".join(names + aims)
        return tables

    def _table_of(self, variants: Mapping[str, Mapping[str, float]]) -> Table:
        columns = list(dict.fromkeys(key for figures in variants.values() for key in figures))
        table = Table(title=f"{self.benchmark.name}, {self.versions['database']}, {self.settings['processor']}")
        cells = {
            f"{name}: {self.benchmark.variants[name]}": [f"{each[key]:,.2f}" if key in each else "" for key in columns]
            for name, each in variants.items()
        }
        rows = [["variant", *columns], *([name, *each] for name, each in cells.items())]
        if is_transposed := len(columns) > _MAX_COLUMNS:
            rows = [list(each) for each in zip(["figure", *columns], *rows[1:], strict=True)]
        for number, heading in enumerate(rows[0]):
            table.add_column(
                heading, justify="right" if number else "left", no_wrap=is_transposed and not number, overflow="fold"
            )
        for row in rows[1:]:
            table.add_row(*row)
        return table


def overview(reports: Sequence[Report]) -> Table:
    """The aims of several benchmarks in one table."""
    quick = any(report.quick for report in reports)
    table = Table(title="Benchmarks" + (", run briefly: this only shows that they work" if quick else ""))
    table.caption = machine_line()
    for name in ("benchmark", "figure"):
        table.add_column(name)
    for name in ("found", "bound", ""):
        table.add_column(name, justify="right")
    for report in reports:
        for number, (name, aim) in enumerate(report.findings.aims.items()):
            found, bound = f"{aim.value:,.2f}", f"{aim.kind} {aim.bound:g}"
            table.add_row("" if number else report.benchmark.name, name, found, bound, aim.verdict(quick))
    return table


def _nested(figures: Mapping[str, float]) -> dict[str, Any]:
    """``{"a.b": 1}`` becomes ``{"a": {"b": 1}}``."""
    nested: dict[str, Any] = {}
    for name, value in figures.items():
        outer, _, inner = name.rpartition(".")
        target = nested.setdefault(outer, {}) if outer else nested
        target[inner] = round(value, 4 if abs(value) < 100 else 1)
    return nested
