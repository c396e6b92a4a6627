"""Interpret the result of one step in a capacity search.

``Result.exact`` means that the run passed, ignoring thresholds.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.capacity.cpu import CpuUse
from zzol_relay.loadtest.result import BUSY, Result
from zzol_relay.loadtest.thresholds import Threshold
from zzol_relay.loadtest.turns import TurnCounts

_NEVER_ALLOWED = ("duplicated", "out_of_order", "invented")
_BACKLOGS = ("stuck", "overdue", "unhandled", "still_arriving")
_MORE_PROCESSES = "To test a higher load, raise --processes, or run the test from another machine with --target."
_OTHER_MACHINE = "To test a higher load, add cores, or run the test from a separate machine with --target."


@dataclasses.dataclass(slots=True)
class Step:
    """A load test at one size. If the initial rooms couldn't join, ``result`` contains only ``join_failure``."""

    result: Result
    cpu: CpuUse

    @property
    def rooms(self) -> int:
        return self.result.plan.rooms

    @property
    def players(self) -> int:
        return self.result.plan.clients

    @property
    def turns(self) -> TurnCounts:
        """The turn counts after the warm-up, covering the same period as the thresholds."""
        return TurnCounts.of(self.result.measured)

    @property
    def has_drained(self) -> bool:
        return not any(self.result.verdict[name] for name in _BACKLOGS)

    @property
    def fails_the_run(self) -> bool:
        """Whether the step had a failure that overload can't explain, which fails the whole search."""
        result = self.result
        if any(result.flaws.get(name) for name in _NEVER_ALLOWED) or result.problems:
            return True
        if result.flaws["lost"] and not result.verdict["still_arriving"]:
            return True
        # The game's invariants need not hold while its consumers are behind.
        is_check_too_early = result.only_check_failed and not self.has_drained
        return bool(result.traceback) and not is_check_too_early

    @property
    def failure(self) -> str:
        """Why the game couldn't handle this load, or an empty string if it could."""
        result = self.result
        if result.join_failure:
            return f"not all players could join ({result.join_failure.splitlines()[-1]})"
        if not self.fails_the_run:
            if missed := [each.measured for each in result.evaluations if not each.passed]:
                return " and ".join(missed)
            if not self.has_drained:
                return "the backlog did not drain"
        if not result.exact:
            return result.delivery_headline.removeprefix("Failed: ").removesuffix(".")
        if late := result.total.counts["late rooms"]:
            return f"{quantity(late, 'room was', 'rooms were')} still joining after the ramp-up"
        if self.falls_short and self.generator_limit:
            return "the planned load was not reached"
        return ""

    @property
    def falls_short(self) -> bool:
        return self.result.falls_short(self.result.measured_seconds, self.rooms)

    @property
    def generator_limit(self) -> str:
        """An explanation with advice if the load generator may have been the bottleneck, or an empty string."""
        if self.result.client_cpu > BUSY:
            return f"the load generator ran out of CPU. {_MORE_PROCESSES}"
        if self.cpu.machine_is_saturated and not self.cpu.saturated:
            return f"the load generator's machine ran out of CPU. {_OTHER_MACHINE}"
        if self.result.generator_was_late:
            return f"the load generator was delayed by a CPU shortage or a player's blocking call. {_OTHER_MACHINE}"
        return ""

    @property
    def out_of_cpu(self) -> list[str]:
        names = list(self.cpu.saturated)
        if self.result.client_cpu > BUSY:
            names.append("load generator")
        if self.cpu.machine_is_saturated:
            names.append("this machine")
        return names

    def latency(self, percentile: float) -> float | None:
        """Return this percentile, in milliseconds, for the slowest row covered by a threshold."""
        rows = {each.row for each in self.result.plan.thresholds if each.percentile} or {""}
        samples = self.result.samples
        values = [Threshold(0.0, percentile=percentile, row=row).evaluate(samples).value for row in rows]
        return max((value for value in values if value is not None), default=None)

    def as_json(self) -> dict[str, Any]:
        return {
            "rooms": self.rooms,
            "players": self.players,
            "passed": not self.failure,
            "failure": self.failure,
            "offered_per_second": round(self.result.offered_rate, 2),
            "achieved_per_second": round(self.result.achieved_rate, 2),
            "turns": self.turns.as_json(),
            "cpu": self.cpu.cores,
            "out_of_cpu": self.out_of_cpu,
            "run": self.result.as_json(),
        }
