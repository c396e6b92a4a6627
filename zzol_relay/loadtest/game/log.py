"""A log of the events that one process's players received in a channel. Payloads aren't stored."""

from __future__ import annotations

import dataclasses
import math
import time
from typing import Literal


@dataclasses.dataclass(slots=True, eq=False)
class LoggedEvent:
    """An event, as one object shared by all players. ``offset`` is 0 if it has none or no player has received it."""

    id: str
    type: str
    sequence: int | None
    offset: int = 0
    known_since: float = dataclasses.field(default_factory=time.monotonic)
    epoch: str = ""
    """The epoch to which ``offset`` belongs."""


@dataclasses.dataclass(slots=True)
class Segment:
    """The events that a player received between one subscribe and the next.

    ``offset`` is the offset that the server reported when the segment started. ``began`` is "entered" for the first
    subscribe, "recovered" after a successful recovery, or "reloaded" if recovery failed and the player was told to
    reload.
    """

    began: Literal["entered", "recovered", "reloaded"]
    offset: int = 0
    has_snapshot: bool = False
    events: list[LoggedEvent] = dataclasses.field(default_factory=list)
    requested_at: float = -math.inf
    """A lower bound on when the player sent the successful subscribe request."""
    subscribed_at: float = -math.inf
    """When the player received the subscribe reply."""
    recovered: int = 0
    """How many of the first ``events`` came with the subscribe reply."""
    other_offsets: dict[LoggedEvent, int] = dataclasses.field(default_factory=dict)
    """The offsets of events that were first seen in another epoch. Redis lost them, and the relay has resent them."""


@dataclasses.dataclass(slots=True)
class Membership:
    """One player's membership of a channel, across reconnects."""

    player: str
    before_load: bool
    """Whether the player was already in the channel when its room's load began."""
    segments: list[Segment] = dataclasses.field(default_factory=list)
    state: Literal["inside", "away", "left"] = "away"
    surely_inside_at: float = math.inf
    """The join time plus the player timeout. A direct event first seen after that cannot predate the join."""
    due_at_departure: frozenset[str] | None = None
    """If the player left because its room stopped early: the IDs of the events that existed by then."""


@dataclasses.dataclass(slots=True)
class ChannelLog:
    durable: bool = False
    has_delivered: bool = False
    """Whether any player has received an event or a message."""
    events: dict[str, LoggedEvent] = dataclasses.field(default_factory=dict)
    memberships: list[Membership] = dataclasses.field(default_factory=list)

    def event(self, id_: str, type_: str, sequence: int | None) -> LoggedEvent:
        """Get or create the event with this ID."""
        if id_ not in self.events:
            self.events[id_] = LoggedEvent(id_, type_, sequence)
        return self.events[id_]
