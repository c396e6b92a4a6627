"""Run a schedule, check its outcome, and shrink it if it fails.

A *finding* is a violated guarantee. It is *excused* if a documented limit allows it.
"""

from __future__ import annotations

import dataclasses
import random
import traceback
from collections.abc import Iterator
from contextlib import closing

from loadtest.schedules import traps
from loadtest.schedules.end import end_of
from loadtest.schedules.plan import schedule_of
from loadtest.schedules.process import without_threads
from loadtest.schedules.replay_plan import replay_schedule_of
from loadtest.schedules.servers import Servers
from loadtest.schedules.steps import MAX_ATTEMPTS, Record, Replay, Round, Schedule, Wait
from loadtest.schedules.verdict import Finding, Verdict
from loadtest.schedules.world import World

_ROUND_DELAYS_SECONDS = (0, 0, 1, 3, 3, 8, 8, 8, 8, 8, 8, 8, 8, 200, 0, 0, 3, 8, 2200, 0, 0, 3, 8, 8)
"""The delay before each recovery round once the faults have ended.

The short delays let leases and the heartbeats of killed processes expire. The long ones advance past the loss check's
second lookup of lost rows, and past the longest time that a worker or consumer can wait.
"""
_SECOND_LOOKUP_SECONDS = 200
_RETRY_DELAY_SECONDS = 8
_PERMANENT_FINDINGS = (
    "marked, but not sent", "sent, but rolled back", "consumed twice", "twice in a subscription",
    "handled, but not declared", "replayed out of order", "not declined", "overlapping requests",
)  # fmt: skip
"""Findings that further recovery rounds can't resolve."""


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of a schedule. ``state`` describes the final state of the events, the stream and the readers."""

    findings: list[Finding]
    excused: list[Finding]
    state: str


def schedule_for(seed: int, *, replays: bool) -> Schedule:
    return replay_schedule_of(seed) if replays else schedule_of(seed)


def play(servers: Servers, schedule: Schedule) -> Outcome:
    with (
        servers.clock.in_this_process(),
        servers.database.with_own_start_time(),
        traps.at_each_request(servers.clock),
        without_threads(),
        closing(World(servers, schedule)) as world,
        world.backend.receiving(),
    ):
        # Make the retry backoff deterministic.
        random.seed(0)
        try:
            world.begin()
            world.play(schedule.steps)
            world.end_faults()
            outcome = _run_recovery_rounds(world)
            if schedule.policies is not None and not outcome.findings:
                # All causes of failure are gone, so the remaining dead letters must be recoverable.
                world.play([Replay("outbox"), Replay("consumer")])
                outcome = _run_recovery_rounds(world)
            if outcome.findings:
                return outcome
            # Check that the guarantees keep holding, including for a new event. Recording that event any earlier could
            # have revealed a loss that the relay must detect on its own.
            world.play([Wait(_SECOND_LOOKUP_SECONDS), Record(min(world.processes), "room:A")])
            return _run_recovery_rounds(world)
        except Exception as error:
            return Outcome(
                [Finding(f"raises {type(error).__name__}", detail=str(error)[:200])], [], traceback.format_exc()
            )


def _run_recovery_rounds(world: World) -> Outcome:
    """Run recovery rounds until all guarantees hold, a permanent violation appears, or the rounds run out."""
    # Add rounds for each poisoned event, because the events in a channel use up their attempts one at a time.
    attempts = MAX_ATTEMPTS * sum(event.has_poison for event in world.ledger.events)
    for delay in (*_ROUND_DELAYS_SECONDS, *[_RETRY_DELAY_SECONDS] * attempts):
        world.play([Wait(delay), Round()])
        end = end_of(world)
        found = Verdict(end).findings()
        findings = [each for each in found if each.excuse is None]
        if not findings or any(each.kind in _PERMANENT_FINDINGS for each in findings):
            break
    return Outcome(findings, [each for each in found if each.excuse is not None], str(end))


def report(servers: Servers, seed: int, outcome: Outcome, *, replays: bool = False) -> str:
    """Shrink the schedule for a seed's first finding. Return a report with its steps, final state and test code."""
    shortest = shrink(servers, schedule_for(seed, replays=replays), outcome.findings[0].kind)
    end = play(servers, shortest)
    command = "schedules --replays" if replays else "schedules"
    again = f"Play it again with 'python -m loadtest {command} --seed {seed} --count 1 --keep-going'."
    return "\n".join([str(shortest), *map(str, end.findings), end.state, again, "As code for a test:", repr(shortest)])


def shrink(servers: Servers, schedule: Schedule, kind: str) -> Schedule:
    """Simplify a schedule until no single step can be removed without losing the finding of this ``kind``."""

    def still_fails(candidate: Schedule) -> bool:
        return any(finding.kind == kind for finding in play(servers, candidate).findings)

    for simpler in ({"readers": False}, {"shards": 1}, {"retention": Schedule.retention}):
        candidate = dataclasses.replace(schedule, **simpler)
        if candidate != schedule and still_fails(candidate):
            schedule = candidate
    size = max(1, len(schedule.steps) // 4)
    while True:
        length = len(schedule.steps)
        for start in _starts_from_the_end(length, size):
            candidate = dataclasses.replace(schedule, steps=schedule.steps[:start] + schedule.steps[start + size :])
            if still_fails(candidate):
                schedule = candidate
        if size == 1 and len(schedule.steps) == length:
            return schedule
        size = max(1, size // 2)


def _starts_from_the_end(length: int, size: int) -> Iterator[int]:
    """Iterate backwards, so that removed steps do not shift those that are still to be tried."""
    return reversed(range(0, length, size))
