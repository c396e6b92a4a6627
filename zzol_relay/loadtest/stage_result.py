"""The measurements of one stage, as the reports show them."""

from __future__ import annotations

from typing import Any, NamedTuple

from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.stages import Stage
from zzol_relay.loadtest.thresholds import Evaluation


class StageResult(NamedTuple):
    """The measurements of the operations that began in a stage.

    - ``end``: when the stage ended, which is earlier than planned if the run was stopped.
    - ``players``: how many players were connected at that time.
    - ``latencies``: the sample count and percentiles of each row that has samples.
    - ``evaluations``: the thresholds that apply to the stage.
    """

    stage: Stage
    end: int
    players: int
    rate: float
    meter: Meter
    latencies: dict[str, dict[str, Any]]
    evaluations: list[Evaluation]

    @property
    def missed_threshold(self) -> bool:
        return not all(each.passed for each in self.evaluations)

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
        if not self.evaluations:
            return "-"
        return "missed" if self.missed_threshold else "met"

    def as_json(self) -> dict[str, Any]:
        return {
            "start": self.stage.start,
            "end": self.end,
            "rooms": self.stage.rooms,
            "players": self.players,
            "rate": round(self.rate, 2),
            "errors": self.meter.counts["errors"],
            "error_percent": self.meter.error_percent,
            "latency_ms": self.latencies,
            "thresholds": [each.as_json() for each in self.evaluations],
        }
