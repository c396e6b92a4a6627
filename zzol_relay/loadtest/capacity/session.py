"""Run the steps of a capacity search.

Each step uses new players and channels. A private deployment is also recreated, so that one step's timers and rows
don't slow down the next.
"""

from __future__ import annotations

import dataclasses
import math
import os
from collections.abc import Callable

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.errors import format_error
from zzol_relay.base.errors import RelayError
from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.capacity.cpu import CpuSample, CpuUse, cpu_between, sample_cpu
from zzol_relay.loadtest.capacity.result import Capacity, size_of
from zzol_relay.loadtest.capacity.search import MAX_STEPS
from zzol_relay.loadtest.capacity.step import Step
from zzol_relay.loadtest.deployment import Deployment
from zzol_relay.loadtest.errors import JoinError, OpenFilesError, PlanError, UnreachableError
from zzol_relay.loadtest.plan import LoadPlan, new_run_id
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.runner import Watcher
from zzol_relay.loadtest.thresholds import parse_threshold

RunLoad = Callable[[LoadPlan, Watcher], Result]

_DEFAULT_THRESHOLDS = ("p95<250ms", "errors<1%")
_WARM_UP_SECONDS = 2
"""Time after each step's ramp-up that thresholds ignore, because the first requests fill pools and caches."""


def find_capacity(plan: LoadPlan, max_rooms: int, run: RunLoad, watcher: Watcher) -> Capacity:
    """Search for the capacity, starting at ``plan.rooms``.

    An error in the first step is raised. Errors in later steps are reported in the result.
    """
    thresholds = plan.thresholds or tuple(map(parse_threshold, _DEFAULT_THRESHOLDS))
    plan = dataclasses.replace(plan, thresholds=thresholds, warm_up=_WARM_UP_SECONDS)
    capacity = Capacity(plan, max_rooms)
    watcher.say(
        f"Searching for the highest load that meets {capacity.conditions}, up to {quantity(max_rooms, 'room')}."
        f" Each step is measured for {plan.seconds:g} s."
    )
    try:
        _search(capacity, run, watcher)
    except KeyboardInterrupt:
        capacity.interrupted = True
    except (PlanError, RelayError, SQLAlchemyError, OSError, RuntimeError) as error:
        if not capacity.steps:
            raise
        if isinstance(error, OpenFilesError):
            capacity.stopped_because = str(error)
        else:
            text = format_error(error) if isinstance(error, SQLAlchemyError) else str(error)
            capacity.failure = f"step {len(capacity.steps) + 1} could not run: {text}"
    return capacity


def _search(capacity: Capacity, run: RunLoad, watcher: Watcher) -> None:
    while rooms := capacity.next_rooms:
        if len(capacity.steps) == MAX_STEPS:
            capacity.stopped_because = f"The results still varied after {MAX_STEPS} steps. Raise --seconds."
            return
        plan = dataclasses.replace(capacity.plan, rooms=rooms, run_id=new_run_id())
        title = f"Step {len(capacity.steps) + 1}"
        watcher.say(f"{title}: {size_of(plan)}")
        step = _run_step(plan, run, watcher, is_first=not capacity.steps)
        capacity.interrupted = step.result.interrupted
        if capacity.interrupted and not step.fails_the_run:
            return
        capacity.steps.append(step)
        watcher.say(f"{title} {_outcome_of(step)}")
        if step.fails_the_run:
            reason = step.result.delivery_headline.removeprefix("Failed: ")
            capacity.failure = f"at {step.players:,} players, {reason}"
            return
        if len(capacity.steps) == 1 and _has_unmatched_threshold(step.result):
            capacity.failure = step.failure
            return
        if plan.targets and not step.has_drained:
            capacity.stopped_because = "The target still has a backlog, which would distort further steps."
            return


def _run_step(plan: LoadPlan, run: RunLoad, watcher: Watcher, *, is_first: bool) -> Step:
    step_watcher = _StepWatcher(watcher, is_first=is_first)
    try:
        result = run(plan, step_watcher)
    except (JoinError, UnreachableError) as error:
        # If no player joined at all, the load can't be the cause: the address is wrong or the target is down.
        if not step_watcher.has_players:
            raise
        result = Result(plan, where="", join_failure=str(error))
    return Step(result, step_watcher.cpu)


def _has_unmatched_threshold(result: Result) -> bool:
    """Return whether a threshold has no samples although the run was healthy.

    That indicates a wrong row name, so trying fewer rooms wouldn't help.
    """
    is_healthy = result.exact and not result.total.counts["errors"]
    return is_healthy and any(each.value is None for each in result.evaluations)


def _outcome_of(step: Step) -> str:
    result = step.result
    load = f"achieved {result.achieved_rate:,.1f} of {result.offered_rate:,.1f} {result.load_name} per second"
    if step.failure:
        return f"failed: {step.failure}; {load}"
    return f"passed: {', '.join(each.measured for each in result.evaluations)}; {load}"


class _StepWatcher(Watcher):
    """Forwards progress notifications, and samples CPU use over the measured period."""

    def __init__(self, watcher: Watcher, *, is_first: bool) -> None:
        self._watcher = watcher
        # Show startup messages only for the first step, because the others would repeat them.
        self._is_quiet = not is_first
        self._deployment: Deployment | None = None
        self._first_sample: CpuSample | None = None
        self.has_players = False
        self.cpu = CpuUse({}, [])

    def say(self, text: str) -> None:
        if not self._is_quiet:
            self._watcher.say(text)

    def joined(self, players: int, of: int) -> None:
        self.has_players = True
        self._watcher.joined(players, of)

    def load_begins(self, deployment: Deployment | None) -> None:
        self._deployment = deployment
        self._is_quiet = False

    def second(self, result: Result, number: int) -> None:
        self._watcher.second(result, number)
        elapsed = number + 1
        if elapsed == result.plan.measured_from:
            self._first_sample = sample_cpu(self._deployment)
        elif elapsed == math.floor(result.plan.duration) and self._first_sample:
            self.cpu = cpu_between(self._first_sample, sample_cpu(self._deployment), cpus=os.cpu_count() or 1)
