"""Decides which repaired events a client still needs.

A repaired event is one that Redis had lost and has got again. Every loss makes clients load their room again, so the
event is after their position although it is older than their state. Whether the state has it depends on its source.

For example, Redis loses the events 8 and 9, and a client loads a snapshot with the sequence 8. When both events come
again, it gets only 9. If nothing says whether its snapshot has them, it needs a new one.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

from zzol_relay.hub.rooms.publication import Publication, after_sequence


class State(enum.Enum):
    """What the hub knows of a client's state."""

    OWN = enum.auto()
    """The client has loaded it, or has none. It gets nothing that was first published before it came."""
    COUNTED = enum.auto()
    """It has the recorded events up to a sequence."""
    MEMORY = enum.auto()
    """It is from the memory of this process, whose listeners do not get repeats either."""
    UNKNOWN = enum.auto()
    """It may be from a projection, or from the memory of another process."""


def news(publications: Sequence[Publication], state: State, sequence: int) -> list[Publication] | None:
    """The publications that are not in the client's state. None if that is in doubt: it needs a new snapshot."""
    later = after_sequence(publications, sequence)
    if state is State.COUNTED:
        return later
    if state is not State.OWN:
        for each in later:
            # The memory of this process has a repaired event only if the process had read it before the loss.
            if each.former and not (each.repeat and state is State.MEMORY):
                return None
    return [each for each in later if not each.former]
