"""Turn the ``--stage`` options into a start and an end for every room. This module does no I/O."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.operations.formatting import parse_duration

_EXAMPLE = "write DURATION:ROOMS, as in 30s:20"


class Stage(NamedTuple):
    """Moves the load linearly from ``rooms_before`` to ``rooms``. Times are in seconds into the load."""

    number: int
    start: int
    end: int
    rooms_before: int
    rooms: int

    @property
    def holds_level(self) -> bool:
        return self.rooms == self.rooms_before


class Lifetime(NamedTuple):
    """When a room starts joining, when it should have joined, and when it stops playing."""

    start: float
    joined_by: float
    end: float


def parse_stages(texts: Sequence[str]) -> tuple[Stage, ...]:
    """Parse the ``--stage`` options. Raises ``PlanError``."""
    stages: list[Stage] = []
    start = 0
    # One room joins before the load, so that bad settings fail early.
    rooms_before = 1
    for number, text in enumerate(texts, start=1):
        seconds, rooms = _parse(text)
        stages.append(Stage(number, start, start + seconds, rooms_before, rooms))
        start += seconds
        rooms_before = rooms
    if stages and not stages[0].rooms:
        raise PlanError("the first --stage needs at least one room")
    if stages and not stages[-1].rooms and stages[-1].holds_level:
        raise PlanError("no room would play in the last --stage, so leave it out")
    return tuple(stages)


def _parse(text: str) -> tuple[int, int]:
    duration, _, rooms = text.partition(":")
    if not rooms.isdecimal():
        raise PlanError(f"invalid --stage {text!r}; {_EXAMPLE}")
    try:
        seconds = float(duration if duration.isdecimal() else parse_duration(duration))
    except ConfigurationError:
        raise PlanError(f"invalid duration in --stage {text!r}; {_EXAMPLE}") from None
    if seconds < 1 or not seconds.is_integer():
        raise PlanError(
            f"--stage {text!r} must last 1 s or more, in whole seconds, because the test measures per second"
        )
    return int(seconds), int(rooms)


@functools.cache
def lifetimes(stages: tuple[Stage, ...]) -> Sequence[Lifetime]:
    """Return each room's lifetime, indexed by room number. The newest room stops first, and no room starts twice."""
    duration = stages[-1].end
    rooms = [Lifetime(0.0, stages[0].end, duration)]
    playing = [0]
    for stage in stages:
        seconds = stage.end - stage.start
        added = stage.rooms - stage.rooms_before
        # The room that joined before the load takes the first stage's first slot.
        taken = 1 if stage.number == 1 else 0
        for slot in range(taken, taken + added):
            start = stage.start + seconds * slot / (taken + added)
            playing.append(len(rooms))
            rooms.append(Lifetime(start, stage.end, duration))
        removed = -added
        for slot in range(1, removed + 1):
            room = playing.pop()
            rooms[room] = rooms[room]._replace(end=stage.start + seconds * slot / removed)
    return rooms
