"""Find how many players the servers can handle: raise the load until a run fails, then name the bottleneck."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Iterator

from loadtest.game.plan import Plan
from loadtest.game.result import Result, means
from loadtest.game.samples import INPUT

__all__ = ["Step", "find_capacity", "limit_of"]

_SATURATED_CPU_SHARE = 0.85
"""A component is saturated if it uses this share of its CPUs."""
_GROWTH = 1.5
_REFINEMENTS = 2


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """The outcome of a run at one load level.

    ``p99`` is the input-to-client latency in milliseconds, and ``held`` is whether the run passed. If it failed,
    ``why`` lists the reasons and ``limit`` describes the bottleneck.
    """

    rooms: int
    players: int
    p99: float | None
    held: bool
    why: tuple[str, ...]
    limit: str


def find_capacity(plan: Plan, play: Callable[[Plan], Result], *, most: int = 4096) -> Iterator[Step]:
    """Raise the room count by 50% per run, up to ``most``. After the first failed run, bisect up to twice."""
    rooms, held, broken = plan.rooms, 0, 0
    while rooms <= most:
        step = _try(plan, rooms, play)
        yield step
        if not step.held:
            broken = rooms
            break
        held = rooms
        rooms = max(rooms + 1, int(rooms * _GROWTH))
    for _ in range(_REFINEMENTS):
        middle = (held + broken) // 2
        if not broken or middle in (held, broken):
            return
        step = _try(plan, middle, play)
        yield step
        if step.held:
            held = middle
        else:
            broken = middle


def limit_of(cpu: dict[str, float], cpus: int, instances: int, processes: int) -> str:
    """Name the bottleneck, based on each component's mean CPU usage."""
    total = sum(cpu.values())
    if cpu.get("clients", 0.0) >= _SATURATED_CPU_SHARE * processes:
        return "the load generator is out of CPU; run it on another machine"
    if total >= _SATURATED_CPU_SHARE * cpus:
        shares = ", ".join(f"{part} {share:.2f}" for part, share in sorted(cpu.items(), key=lambda pair: -pair[1]))
        return f"the machine is out of CPU, with {total:.2f} of {cpus} cores in use ({shares})"
    if sum(used for part, used in cpu.items() if part.startswith("game-")) >= _SATURATED_CPU_SHARE * instances:
        return f"the game servers are out of CPU, as each can use only one core; raise --instances above {instances}"
    busiest = max(cpu, key=lambda part: cpu[part], default="no measured process")
    return (
        f"not average CPU use, with {total:.2f} of {cpus} cores in use (mostly by {busiest}); check for short CPU"
        " bursts, and check the disk and the network"
    )


def _try(plan: Plan, rooms: int, play: Callable[[Plan], Result]) -> Step:
    plan = dataclasses.replace(plan, rooms=rooms)
    result = play(plan)
    summary = result.ways.get(INPUT)
    why = (*result.broken, *(() if result.judgement.ok else ("a delivery guarantee was violated",)))
    cpu = means([reading.cpu for reading in result.readings])
    limit = limit_of(cpu, os.cpu_count() or 1, plan.instances, plan.client_processes)
    return Step(
        rooms,
        rooms * plan.players,
        None if summary is None else summary.p99,
        not why,
        why,
        f"{limit}. {result.warning}".rstrip() if why else "",
    )
