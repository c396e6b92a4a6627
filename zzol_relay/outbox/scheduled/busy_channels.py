"""Chooses the channel whose row lock the scheduled events wait for next, and the timeout.

A channel with many writers may never be free, so we have to queue for it. But an open transaction may never end, and
a long wait for it would hold up the others. The last sequence tells them apart: it moves in the first, and not in the
second.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

_BRIEF = 0.1
_LONGEST = 3.2


@dataclasses.dataclass(slots=True)
class _Channel:
    sequence: int
    turn: int = 0
    patience: float = _BRIEF


class BusyChannels:
    """Round-robin over locked channels, with an adaptive lock timeout for each. Not thread-safe."""

    def __init__(self) -> None:
        self._known: dict[str, _Channel] = {}
        self._turn = 0
        self._round = 0

    def begin_round(self) -> None:
        """Begin a round, in which each channel whose sequence does not advance gets one attempt."""
        self._round = self._turn

    def next(self, sequences: Mapping[str, int]) -> tuple[str, float] | None:
        """A channel and the seconds to wait for it, given the last sequence of each. None if the round is over."""
        known = self._known = {name: self._known.get(name) or _Channel(last) for name, last in sequences.items()}
        moving = [name for name, each in known.items() if each.sequence != sequences[name]]
        candidates = moving or [name for name, each in known.items() if each.turn <= self._round]
        if not candidates:
            return None
        name = min(candidates, key=lambda name: known[name].turn)
        chosen = known[name]
        self._turn = chosen.turn = self._turn + 1
        if not moving:
            return name, _BRIEF
        chosen.sequence, chosen.patience = sequences[name], min(2 * chosen.patience, _LONGEST)
        return name, chosen.patience

    def served(self, name: str) -> None:
        """Halve the timeout after the lock was acquired, so that the next wait is no longer than the last one."""
        chosen = self._known[name]
        chosen.patience = max(chosen.patience / 2, _BRIEF)
