"""Runs the chaos, lets everything finish, and judges it."""

from __future__ import annotations

import dataclasses
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC
from pathlib import Path

from loadtest.chaos.evidence import collect, count_actions
from loadtest.chaos.plan import Plan, schedule
from loadtest.chaos.shared import STREAMS
from loadtest.chaos.stack import Stack, stop_all
from loadtest.chaos.verdict import Evidence, Finding, judge
from loadtest.run.faults import FaultRunner, Occurrence, Targets
from loadtest.run.plan import Fault
from loadtest.run.stack import Program
from zzol_relay import Relay, Settings

__all__ = ["Outcome", "run"]


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """``did`` counts the actions of the producers. ``settled`` are the seconds until everything was published and
    handled, or None if something got stuck. ``restored`` events were lost by Redis and sent again; ``gone`` are direct
    events that it lost."""

    began: float
    faults: Sequence[Occurrence]
    did: Counter[str]
    committed: int
    entries: int
    handled: int
    restored: int
    gone: int
    settled: float | None
    findings: Sequence[Finding]


class _Faults(FaultRunner):
    def __init__(self, plan: Plan, stack: Stack, began: float) -> None:
        targets = Targets(stack.redis, stack.database, stack.proxy, stack.servers, stack.workers)
        super().__init__(targets, schedule(plan), began, plan.seed)
        self._failovers = stack.failovers

    def _do(self, fault: Fault, killed: Sequence[Program]) -> None:
        if fault.kind in self._failovers:
            self._failovers[fault.kind](fault.seconds)
        else:
            super()._do(fault, killed)


def run(plan: Plan, directory: Path, progress: Callable[[str], None] = lambda text: None) -> Outcome:
    """Run the plan. Logs go to ``directory``. Raises ``EmbeddedServiceError`` if a server cannot be started."""
    progress("starting")
    with Stack(plan, directory) as stack:
        began = time.time()
        faults = _Faults(plan, stack, began)
        faults.start()
        while (left := began + plan.seconds - time.time()) > 0:
            progress(f"{plan.seconds - left:.0f} of {plan.seconds:g} s")
            time.sleep(min(0.5, left))
        progress("waiting until everything is published and handled")
        faults.finish()
        if "deadlocks" not in plan.without:
            _wait_for_a_deadlock(directory)
        troubles = stop_all(stack.producers)
        # A replica is always a little behind.
        lossy = [(one.began - 1.0, one.over) for one in faults.occurrences if plan.loses_entries(one.fault.kind)]

        def look() -> Evidence:
            if lossy:
                _republish_if_told(stack)
            return collect(stack.engine, stack.redis_url, directory, lossy)

        settled = _settle(look, plan.patience)
        troubles += stop_all([*stack.workers, stack.subscriber])
        evidence = collect(stack.engine, stack.redis_url, directory, lossy)
    troubles += [f"{one.fault}: {one.went_wrong}" for one in faults.occurrences if one.went_wrong]
    return Outcome(
        began=began,
        faults=sorted(faults.occurrences, key=lambda one: one.began),
        did=count_actions(directory),
        committed=len(evidence.committed),
        entries=len(evidence.entries),
        handled=len(evidence.handled.events),
        restored=sum(entry.restored for entry in evidence.entries),
        gone=len(evidence.acknowledged_as.keys() - {entry.event_id for entry in evidence.entries}),
        settled=settled,
        findings=[*(Finding("process", "stuck", "", trouble) for trouble in troubles), *judge(evidence)],
    )


def _wait_for_a_deadlock(directory: Path) -> None:
    """Deadlocks happen by chance. In a short run on a slow machine, the producers may need more time for one."""
    deadline = time.monotonic() + 60.0
    while not count_actions(directory)["deadlock caught, then committed"] and time.monotonic() < deadline:
        time.sleep(0.2)


def _republish_if_told(stack: Stack) -> None:
    """Do what the runbook says, but only if the relay reports a loss. So a loss that it misses fails the run."""
    relay = Relay(stack.engine, STREAMS, settings=Settings.load({}, redis_url=stack.redis_url))
    try:
        if loss := relay.republish.loss():
            relay.republish(loss.since.replace(tzinfo=UTC))
    finally:
        relay.stop()


def _settle(look: Callable[[], Evidence], patience: float) -> float | None:
    """Wait until everything is published and handled. Returns how many seconds that took, or None if nothing has moved
    for ``patience`` seconds."""
    began = moved = time.monotonic()
    least = sys.maxsize
    while (now := time.monotonic()) - moved < patience:
        # A row that is published becomes an entry that must be handled and heard.
        left = sum(3 if one.path == "outbox" else 1 for one in judge(look()) if one.kind in ("stuck", "lost"))
        if left == 0:
            return now - began
        if left < least:
            least, moved = left, now
        time.sleep(0.5)
    return None
