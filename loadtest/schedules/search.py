"""Plays a schedule to its verdict, and shrinks one that fails.

A schedule is one simulated interleaving of jobs and faults. A finding is a violated guarantee. It is "excused" if the
manual allows it.
"""

from __future__ import annotations

import dataclasses
import random
import traceback
from collections.abc import Iterator
from contextlib import closing

from loadtest.schedules import traps
from loadtest.schedules.dead_letters import noting_ignored_events
from loadtest.schedules.end import end_of
from loadtest.schedules.plan import schedule_of
from loadtest.schedules.process import without_threads
from loadtest.schedules.replay_plan import replay_schedule_of
from loadtest.schedules.servers import Servers
from loadtest.schedules.steps import MAX_ATTEMPTS, Record, Replay, Round, Schedule, Wait
from loadtest.schedules.verdict import Finding, Verdict
from loadtest.schedules.world import World

_ROUND_DELAYS_SECONDS = (0, 0, 1, 3, 3, 8, 8, 8, 8, 8, 8, 8, 8, 200, 0, 0, 3, 8, 2200, 0, 0, 3, 8, 8)
"""Seconds before each round after the faults. The short ones let leases end and killed processes fall silent. The long
ones pass the second lookup of the loss check, and the longest wait of a worker or a consumer."""
_SECOND_LOOKUP_SECONDS = 200
_RETRY_DELAY_SECONDS = 8
_PERMANENT_FINDINGS = (
    "marked, but not sent", "sent, but rolled back", "consumed twice", "twice in a subscription",
    "handled, but not declared", "replayed out of order", "not declined", "overlapping requests",
)  # fmt: skip
"""Findings that no later round can heal."""


@dataclasses.dataclass(frozen=True)
class Outcome:
    """``state`` describes the events, the stream and the readers at the end."""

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
        noting_ignored_events(world.ledger),
        world.backend.receiving(),
    ):
        # For the backoff between attempts.
        random.seed(0)
        try:
            world.begin()
            world.play(schedule.steps)
            world.end_faults()
            outcome = _let_it_heal(world)
            if schedule.policies is not None and not outcome.findings:
                # No cause of a failure is left, so what is still listed must be recoverable.
                world.play([Replay("outbox"), Replay("consumer")])
                outcome = _let_it_heal(world)
            if outcome.findings:
                return outcome
            # The guarantees must keep holding, also for a new event. That is recorded only now, because it could have
            # revealed a loss that the relay must detect by itself.
            world.play([Wait(_SECOND_LOOKUP_SECONDS), Record(min(world.processes), "room:A")])
            return _let_it_heal(world)
        except Exception as error:
            return Outcome(
                [Finding(f"raises {type(error).__name__}", detail=str(error)[:200])], [], traceback.format_exc()
            )


def _let_it_heal(world: World) -> Outcome:
    """Let the processes work until all promises hold, or the time is over."""
    # The events of a channel use up their attempts one after the other.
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
    """The shortest schedule with the first finding of this seed: in words, with its end, and as code."""
    shortest = shrink(servers, schedule_for(seed, replays=replays), outcome.findings[0].kind)
    end = play(servers, shortest)
    command = "schedules --replays" if replays else "schedules"
    again = f"Play it again with 'python -m loadtest {command} --seed {seed} --count 1 --keep-going'."
    return "\n".join([str(shortest), *map(str, end.findings), end.state, again, "As code for a test:", repr(shortest)])


def shrink(servers: Servers, schedule: Schedule, kind: str) -> Schedule:
    """A schedule with a finding of this kind, from which no single step can be left out."""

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
