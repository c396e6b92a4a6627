"""Types that describe a benchmark and format its results as tables or JSON."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypeVar

from rich.table import Table

from loadtest.harness.servers import Services
from zzol_relay.loadtest.machine import machine_line

__all__ = ["Benchmark", "Options", "Report", "Results", "Target", "overview"]

_T = TypeVar("_T")
_MAX_COLUMNS = 8
"""A table with more figures than this is transposed to have one row per figure and one column per variant."""


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    """Command-line options for a benchmark run.

    ``quick`` selects a smoke test. For the numeric options, 0 selects the benchmark's default.
    """

    quick: bool = False
    rounds: int = 0
    seconds: float = 0.0
    events: int = 0
    baseline: str = ""
    """The Git commit to compare against."""

    def choose(self, quick: _T, full: _T) -> _T:
        """Return ``quick`` in a smoke test, and ``full`` otherwise."""
        return quick if self.quick else full


@dataclasses.dataclass(frozen=True, slots=True)
class Target:
    """A measured value and its regression threshold, ``bound``.

    Choose a bound that the current code meets comfortably. Where possible, measure relative to a baseline from the same
    run, and allow a margin of one third. Absolute times and rates depend on the machine, so allow a factor of two or
    three. A bound of 0 expresses a correctness guarantee, such as no lost events.
    """

    value: float
    kind: Literal["at most", "at least"]
    bound: float

    @property
    def met(self) -> bool:
        """Whether the value is within the bound."""
        return self.value <= self.bound if self.kind == "at most" else self.value >= self.bound

    def verdict(self, quick: bool) -> str:
        """Return the label for the table. Quick runs are too short to judge anything but correctness guarantees."""
        if quick and self.bound:
            return "not judged"
        return "ok" if self.met else "REGRESSION"


@dataclasses.dataclass(frozen=True, slots=True)
class Results:
    """The results of a benchmark.

    ``variants`` holds each variant's figures. ``targets``, ``figures`` and ``names`` (non-numeric results) apply to the
    benchmark as a whole. ``settings`` records the parameters of the run.
    """

    settings: Mapping[str, Any]
    variants: Mapping[str, Mapping[str, float]]
    targets: Mapping[str, Target]
    figures: Mapping[str, float] = dataclasses.field(default_factory=dict)
    names: Mapping[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Benchmark:
    """The definition of a benchmark.

    ``summary`` is shown by ``--list``, and ``variants`` maps variant names to descriptions. ``database_options`` are
    passed to the database server. ``second_table`` and each of the ``groups`` name variants to print in a separate
    table.
    """

    name: str
    summary: str
    run: Callable[[Services, Options], Results]
    variants: Mapping[str, str]
    database_options: tuple[str, ...] = ()
    second_table: tuple[str, ...] = ()
    groups: tuple[tuple[str, ...], ...] = ()

    def measure(self, services: Services, options: Options) -> Report:
        """Run the benchmark against ``services``."""
        results = self.run(services, options)
        return Report(self, options.quick, results, services.settings(), services.versions())


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """The results of a benchmark, with the context that is needed to interpret them."""

    benchmark: Benchmark
    quick: bool
    results: Results
    settings: Mapping[str, Any]
    versions: Mapping[str, str]

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON object, with each target, figure and non-numeric result at the top level."""
        found = self.results
        return {
            "bench": self.benchmark.name,
            "quick": self.quick,
            **_nested({**found.figures, **{name: target.value for name, target in found.targets.items()}}),
            **found.names,
            "targets": {
                name: {"bound": target.bound, "kind": target.kind, "met": target.met}
                for name, target in found.targets.items()
            },
            "variants": {
                name: {"what": self.benchmark.variants[name], **_nested(figures)}
                for name, figures in found.variants.items()
            },
            "settings": {**self.settings, **found.settings},
            "versions": self.versions,
        }

    def as_tables(self) -> list[Table]:
        """Return tables of each variant's figures, with the targets in the last table's caption."""
        first = dict(self.results.variants)
        second = {name: first.pop(name) for name in self.benchmark.second_table}
        groups = [{name: first.pop(name) for name in group} for group in self.benchmark.groups]
        tables = [self._table_of(variants) for variants in (first, second, *groups) if variants]
        names = [f"{name} = {value}" for name, value in self.results.names.items()]
        targets = [
            f"{name} = {target.value:.2f}, {target.kind} {target.bound:g}: {target.verdict(self.quick)}"
            for name, target in self.results.targets.items()
        ]
        tables[-1].caption = "\n".join(names + targets)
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
    """Return one table with the targets of all ``reports``."""
    quick = any(report.quick for report in reports)
    table = Table(title="Benchmarks" + (", run briefly: this only shows that they work" if quick else ""))
    table.caption = machine_line()
    for name in ("benchmark", "figure"):
        table.add_column(name)
    for name in ("found", "bound", ""):
        table.add_column(name, justify="right")
    for report in reports:
        for number, (name, target) in enumerate(report.results.targets.items()):
            found, bound = f"{target.value:,.2f}", f"{target.kind} {target.bound:g}"
            table.add_row("" if number else report.benchmark.name, name, found, bound, target.verdict(quick))
    return table


def _nested(figures: Mapping[str, float]) -> dict[str, Any]:
    """Round the values and nest dotted names, so that ``{"a.b": 1}`` becomes ``{"a": {"b": 1}}``."""
    nested: dict[str, Any] = {}
    for name, value in figures.items():
        outer, _, inner = name.rpartition(".")
        target = nested.setdefault(outer, {}) if outer else nested
        target[inner] = round(value, 4 if abs(value) < 100 else 1)
    return nested
