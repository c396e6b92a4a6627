"""The result of a capacity search."""

from __future__ import annotations

import dataclasses
from typing import Any

from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.capacity.search import Trial, bounds_of, next_rooms
from zzol_relay.loadtest.capacity.step import Step
from zzol_relay.loadtest.error_rate import DEFAULT_LIMIT
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.thresholds import rounded


@dataclasses.dataclass(slots=True)
class Capacity:
    """The search result, updated as the search runs. ``plan`` is the first step's plan."""

    plan: LoadPlan
    max_rooms: int
    steps: list[Step] = dataclasses.field(default_factory=list)
    interrupted: bool = False
    failure: str = ""
    """Why the whole run has failed, such as a lost event."""
    stopped_because: str = ""
    """Why the search had to stop early without failing the run."""

    @property
    def next_rooms(self) -> int | None:
        return next_rooms(self._trials, first=self.plan.rooms, maximum=self.max_rooms)

    @property
    def best(self) -> Step | None:
        """The largest passing step that is smaller than every failing step."""
        return self._last_step_with(bounds_of(self._trials).passing)

    @property
    def limit(self) -> Step | None:
        """The smallest step that has failed."""
        return self._last_step_with(bounds_of(self._trials).failing)

    @property
    def failed_step(self) -> Step | None:
        """The step whose own report explains why the run has failed."""
        if self.steps and self.steps[-1].fails_the_run:
            return self.steps[-1]
        return None if self.best else self.limit

    @property
    def passed(self) -> bool:
        return self.best is not None and not self.failure

    @property
    def is_confirmed(self) -> bool:
        return self.passed and self.next_rooms is None

    @property
    def is_lower_bound(self) -> bool:
        """Whether the search has ended before it found the game's own limit."""
        return self.limit is None or bool(self.limit.generator_limit) or not self.is_confirmed

    @property
    def conditions(self) -> str:
        thresholds = self.plan.thresholds
        default = () if any(each.limits_errors for each in thresholds) else (DEFAULT_LIMIT,)
        return " and ".join(map(str, (*thresholds, *default)))

    @property
    def headline(self) -> str:
        return f"{self.outcome} {self.failure_summary}".rstrip()

    @property
    def failure_summary(self) -> str:
        """The error rate, refused and skipped turns, and warnings of the step that decided the outcome, if any."""
        sentences = []
        if step := self.failed_step or self.best:
            at_size = f" at {quantity(step.players, 'player')}"
            has_other_reason = self.failure or step.generator_limit or step.result.join_failure
            is_in_outcome = step.result.missed_error_threshold and not has_other_reason
            percent = step.result.samples.error_percent
            if percent and not is_in_outcome:
                sentences.append(f"The error rate{at_size} was {rounded(percent)} %.")
            if turns := step.turns.describe(step.result.load_name, at_size):
                sentences.append(turns)
            sentences += step.result.warnings
        return " ".join(sentences)

    @property
    def outcome(self) -> str:
        if self.failure:
            return f"Failed: {self.failure.removesuffix('.')}."
        best = self.best
        if best is None:
            beginning = "Interrupted before any step passed" if self.interrupted else "Failed: no step passed"
            return f"{beginning}; {self._upper_end()}"
        at_least = "at least " if self.is_lower_bound else ""
        return f"Holds {at_least}{size_of(best.result.plan)} with {self.conditions}; {self._upper_end()}"

    @property
    def remarks(self) -> list[str]:
        remarks = [self.stopped_because] if self.stopped_because else []
        if self.passed and not self.is_confirmed:
            remarks.append("The search ended early, so its result is not confirmed.")
        if self.limit and self.limit.out_of_cpu:
            remarks.append(f"Out of CPU at {self.limit.players:,} players: {', '.join(self.limit.out_of_cpu)}.")
        elif self.limit and self.limit.cpu.cores and not self.is_lower_bound:
            remarks.append(
                f"No process was out of CPU at {self.limit.players:,} players."
                " Look for lock contention, an exhausted connection pool or a slow call."
            )
        if self.best and self.best.falls_short:
            result = self.best.result
            remarks.append(
                f"At {self.best.players:,} players, the test achieved only {result.achieved_rate:,.1f} of the"
                f" {result.offered_rate:,.1f} offered {result.load_name} per second, as players wait for responses."
            )
        if self.best:
            remarks += self.best.result.notes
        return remarks

    @property
    def not_judged(self) -> list[str]:
        lines = list(self.best.result.not_judged) if self.best else []
        for players in sorted({step.players for step in self.steps if not step.has_drained}):
            lines.append(f"Events that were still undelivered or unhandled after the step with {players:,} players.")
        return lines

    def as_json(self) -> dict[str, Any]:
        best = self.best if self.passed else None
        return {
            "passed": self.passed,
            "headline": self.headline,
            "players": best.players if best else None,
            "rooms": best.rooms if best else None,
            "at_least": self.is_lower_bound,
            "confirmed": self.is_confirmed,
            "interrupted": self.interrupted,
            "max_rooms": self.max_rooms,
            "thresholds": [str(each) for each in self.plan.thresholds],
            "remarks": self.remarks,
            "not_judged": self.not_judged,
            "steps": [step.as_json() for step in self.steps],
        }

    @property
    def _trials(self) -> list[Trial]:
        return [Trial(step.rooms, passed=not step.failure) for step in self.steps]

    def _last_step_with(self, rooms: int | None) -> Step | None:
        return next((step for step in reversed(self.steps) if step.rooms == rooms), None)

    def _upper_end(self) -> str:
        if limit := self.limit:
            reason = limit.generator_limit or f"{limit.failure}."
            return f"at {quantity(limit.players, 'player')}, {reason}"
        if self.best and self.best.rooms == self.max_rooms:
            return "to test a higher load, raise --max-rooms."
        return "no step has failed so far."


def size_of(plan: LoadPlan) -> str:
    return f"{quantity(plan.clients, 'player')} in {quantity(plan.rooms, 'room')}"
