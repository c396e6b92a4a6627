"""Limits on errors, dead letters and latencies, such as ``errors<1%`` or ``answer.p99<250ms``.

A row is a named latency series: one line of the report's table.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.meter import Latencies

_MAX_LENGTH = 300
_NUMBER = r"\d+(?:\.\d*)?|\.\d+"
_THRESHOLD = re.compile(rf"(?P<subject>.+?) ?(?P<operator><=|<|≤) ?(?P<limit>{_NUMBER}) ?(?P<unit>[^\d\s]*)")
_LIMIT = re.compile(rf"(?:<=|<|≤) ?(?:{_NUMBER})")
"""An operator with its number. A bare "<" can be part of a step's name, as in ``/rooms/<id>``."""
_ERRORS = re.compile(r"errors?(?:[ _.-]?rate)?", re.IGNORECASE)
_DEAD_LETTERS = re.compile(r"dead[ _-]?letters", re.IGNORECASE)
_LATENCY = re.compile(
    r"(?:(?P<row>.+?) ?[.: ] ?)?"
    rf"(?:p ?(?P<plain>{_NUMBER})|p ?\( ?(?P<enclosed>{_NUMBER}) ?\)|(?P<word>max|med|median))",
    re.IGNORECASE,
)
_PERCENTILE_OF_WORD = {"max": 100.0, "med": 50.0, "median": 50.0}
_MS_PER_UNIT = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1.0),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000.0),
}
_EXAMPLES = "write it like 'errors<1%', 'p95<100ms' or 'answer.p99<250ms', in quotes because of the '<'"


class Samples(NamedTuple):
    """The measurements that thresholds are evaluated against.

    A threshold that names no row applies to all ``default_rows``. ``error_percent`` is None if nothing was sent.
    ``aliases`` maps report labels to row names.
    """

    error_percent: float | None
    rows: Mapping[str, Latencies]
    default_rows: Collection[str]
    aliases: Mapping[str, str]
    dead_letters: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Threshold:
    """An upper limit on a latency, the error rate or the number of dead letters.

    ``limit`` is a latency in milliseconds if ``percentile`` is set, and otherwise a number or an error percentage.
    """

    limit: float
    inclusive: bool = False
    percentile: float | None = None
    row: str = ""
    limits_dead_letters: bool = False

    def __str__(self) -> str:
        return f"{self.metric(self.row)} {'<=' if self.inclusive else '<'} {self.limit:,.10g} {self.unit}".rstrip()

    @property
    def limits_errors(self) -> bool:
        return self.percentile is None and not self.limits_dead_letters

    @property
    def unit(self) -> str:
        if self.limits_dead_letters:
            return ""
        return "%" if self.limits_errors else "ms"

    def metric(self, row: str) -> str:
        """Return the metric's name for a row, such as ``answer.p99``."""
        if self.percentile is None:
            return "errors" if self.limits_errors else "dead_letters"
        statistic = "max" if self.percentile == 100 else f"p{self.percentile:g}"
        return f"{row}.{statistic}" if row else statistic

    def evaluate(self, samples: Samples) -> Evaluation:
        """Compare the samples with the limit.

        If several rows apply, the slowest decides. Merging them would let many fast samples hide a slow step.
        """
        if self.percentile is None:
            return Evaluation(self, samples.error_percent if self.limits_errors else samples.dead_letters)
        rows = {name: latencies for name, latencies in samples.rows.items() if latencies}
        wanted = self._rows_in(samples)
        values = {name: rows[name].percentile(self.percentile / 100) for name in wanted if name in rows}
        if not values:
            return Evaluation(self, None, existing_rows=tuple(rows))
        slowest = max(values, key=values.__getitem__)
        return Evaluation(self, round(values[slowest], 2), slowest)

    def _rows_in(self, samples: Samples) -> Collection[str]:
        if not self.row:
            return samples.default_rows
        if self.row in samples.rows:
            return [self.row]
        wanted = samples.aliases.get(self.row.lower(), self.row.lower())
        return [name for name in samples.rows if name.lower() == wanted]


class Evaluation(NamedTuple):
    """A threshold with its measured ``value``, which is None if no sample matches it."""

    threshold: Threshold
    value: float | None
    row: str = ""
    existing_rows: tuple[str, ...] = ()
    period: str = ""
    """The part of the run that was measured, such as "stage 2", or an empty string for the whole run."""
    is_single_error: bool = False
    """True if the value comes from just one error, and the threshold tolerates that."""

    @property
    def passed(self) -> bool:
        if self.value is None:
            return False
        if self.is_single_error:
            return True
        limit = self.threshold.limit
        return self.value <= limit if self.threshold.inclusive else self.value < limit

    @property
    def measured(self) -> str:
        """The measurement as text, such as "answer.p95 was 310 ms"."""
        threshold = self.threshold
        if self.value is None:
            existing = f"; rows with samples: {', '.join(self.existing_rows)}" if self.existing_rows else ""
            return f"{threshold.metric(threshold.row)} had no samples{existing}"
        subject = "the error rate" if threshold.limits_errors else threshold.metric(self.row)
        value = f"{rounded(self.value)} {threshold.unit}".rstrip()
        where = f" in {self.period}" if self.period else ""
        return f"{subject} was {value}{where}{', from a single error' if self.is_single_error else ''}"

    def as_json(self) -> dict[str, Any]:
        return {
            "threshold": str(self.threshold),
            "passed": self.passed,
            "value": self.value,
            "unit": self.threshold.unit,
            "measured": self.measured,
        }


def rounded(value: float) -> str:
    """Format with three significant digits or more, so that a small error rate does not read as 0."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def parse_threshold(text: str) -> Threshold:
    """Parse a ``--threshold``. Raises ``PlanError``."""
    if len(text) > _MAX_LENGTH:
        raise PlanError(f"a --threshold is longer than {_MAX_LENGTH} characters: {_EXAMPLES}")
    try:
        return _parse(" ".join(text.strip().strip("\"'").split()))
    except ValueError as error:
        raise PlanError(f"--threshold {text!r}: {error}") from None


def _parse(text: str) -> Threshold:
    limits = _LIMIT.findall(text)
    if len(limits) > 1:
        raise ValueError("give each limit its own --threshold")
    if ">" in text and not limits:
        raise ValueError("a threshold is an upper limit, so write it with '<', as in 'p95<100ms'")
    parts = _THRESHOLD.fullmatch(text)
    if parts is None:
        raise ValueError(_EXAMPLES)
    limit = float(parts["limit"])
    unit = parts["unit"].lower()
    inclusive = parts["operator"] != "<"
    if not limit and not inclusive:
        raise ValueError("no measurement can be below 0; to allow no errors, write 'errors<=0%'")
    if _ERRORS.fullmatch(parts["subject"]):
        return Threshold(_percent(limit, unit), inclusive)
    if _DEAD_LETTERS.fullmatch(parts["subject"]):
        if unit or not limit.is_integer():
            raise ValueError("give the limit as a whole number, as in 'dead_letters<=3'")
        return Threshold(limit, inclusive, limits_dead_letters=True)
    latency = _LATENCY.fullmatch(parts["subject"])
    if latency is None:
        raise ValueError(
            "you can limit errors, dead_letters, a percentile such as p95, median or max, as in 'answer.p99<250ms'"
        )
    if unit not in _MS_PER_UNIT:
        raise ValueError("give the limit in ms or s, as in 'p95<100ms'")
    return Threshold(limit * _MS_PER_UNIT[unit], inclusive, _percentile(latency), latency["row"] or "")


def _percent(limit: float, unit: str) -> float:
    # Accept a bare number only below 1, where it must be a fraction. "errors<1" could mean no errors, 1% or 100%.
    if not unit and limit < 1:
        return round(100 * limit, 10)
    if unit not in ("%", "percent") or limit > 100:
        raise ValueError("give the limit as a percentage up to 100, as in 'errors<1%'")
    return limit


def _percentile(latency: re.Match[str]) -> float:
    if latency["word"]:
        return _PERCENTILE_OF_WORD[latency["word"].lower()]
    percentile = float(latency["plain"] or latency["enclosed"])
    # Reject p(0.95): the user means a quantile, and as a percentile it would nearly always pass.
    if not 1 < percentile <= 100:
        raise ValueError("a percentile must be above 1 and at most 100, as in p95 or p99.9")
    return percentile
