"""The measurements of one stage, as the reports show them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.stages import Stage
from zzol_relay.loadtest.thresholds import Evaluation


class StageResult(NamedTuple):
    """The measurements of the operations that began in a stage.

    - ``end``: when the stage ended, which is earlier than planned if the run was stopped.
    - ``players``: how many players were connected at that time.
    - ``latencies``: the sample count and percentiles of each row that has samples.
    - ``measured``: the thresholds that the stage has samples for.
    - ``missing_load``: why the stage didn't hold its planned load, if it didn't.
    """

    stage: Stage
    end: int
    players: int
    rate: float
    meter: Meter
    latencies: dict[str, dict[str, Any]]
    measured: list[Evaluation]
    missing_load: str

    @property
    def evaluations(self) -> list[Evaluation]:
        """The thresholds that apply to the stage. A ramp isn't judged, but can show where the trouble began."""
        return self.measured if self.stage.holds_level else []

    @property
    def is_degraded(self) -> bool:
        return not all(each.passed for each in self.measured)

    @property
    def missed_threshold(self) -> bool:
        return self.stage.holds_level and self.is_degraded

    def cells(self, rate_name: str, latency_row: str) -> dict[str, str]:
        """Return the stage's line of the table, by column heading."""
        stage = self.stage
        rooms = f"{stage.rooms:,}"
        if not stage.holds_level:
            rooms = f"to {rooms}"
        cells = {
            "stage": str(stage.number),
            "seconds": f"{stage.start}-{self.end}",
            "rooms": rooms,
            "players": f"{self.players:,}",
            f"{rate_name}/s": f"{self.rate:,.1f}",
            "errors": f"{self.meter.counts['errors']:,}",
        }
        figures = self.latencies.get(latency_row)
        for name in ("p50", "p95", "p99", "max"):
            cells[name] = f"{figures[name]:,.1f}" if figures else "-"
        return cells

    @property
    def threshold_outcome(self) -> str:
        if self.missed_threshold:
            return "missed"
        if self.missing_load:
            return "untested"
        return "met" if self.evaluations else "-"

    def as_json(self) -> dict[str, Any]:
        return {
            "start": self.stage.start,
            "end": self.end,
            "rooms": self.stage.rooms,
            "players": self.players,
            "rate": round(self.rate, 2),
            "missing_load": self.missing_load,
            "errors": self.meter.counts["errors"],
            "error_percent": self.meter.error_percent,
            "latency_ms": self.latencies,
            "thresholds": [each.as_json() for each in self.evaluations],
        }


def describe_breakdown(stages: Sequence[StageResult]) -> str:
    """Return a sentence on where a failed run broke and whether it recovered, or '' if no stage shows that."""
    stages = [each for each in stages if each.measured]
    degraded = [index for index, each in enumerate(stages) if each.is_degraded]
    if not degraded:
        return ""
    first = next((index for index in degraded if stages[index].missed_threshold), degraded[0])
    while first - 1 in degraded:
        first -= 1
    healthy_again = stages[degraded[-1] + 1 :]
    end = f"recovered in stage {healthy_again[0].stage.number}" if healthy_again else "did not recover"
    return f"It broke in stage {stages[first].stage.number}, and {end}."
