"""What the players of one process have got in one channel. It has nothing of the events' data."""

from __future__ import annotations

import dataclasses
import math
import time
from typing import Literal


@dataclasses.dataclass(slots=True, eq=False)
class LoggedEvent:
    """An event, shared by all players. ``offset`` is 0 if it has none, or if nobody has got the event."""

    id: str
    type: str
    sequence: int | None
    offset: int = 0
    known_since: float = dataclasses.field(default_factory=time.monotonic)


@dataclasses.dataclass(slots=True)
class Segment:
    """A part of a membership.

    It has the events from one subscribe to the next. ``offset`` is the server's offset at that subscribe.
    ``began`` is "entered" for the first subscribe, and "told" if recovery failed and the player had to reload.
    """

    began: Literal["entered", "recovered", "told"]
    offset: int = 0
    has_snapshot: bool = False
    events: list[LoggedEvent] = dataclasses.field(default_factory=list)
    requested_at: float = -math.inf
    """The earliest time at which the player can have sent the subscribe that succeeded."""
    subscribed_at: float = -math.inf
    """When the player got the reply to its subscribe."""


@dataclasses.dataclass(slots=True)
class Membership:
    """One player's membership of a channel, across reconnects."""

    player: str
    before_load: bool
    """It was in the channel when the load began."""
    segments: list[Segment] = dataclasses.field(default_factory=list)
    state: Literal["inside", "away", "left"] = "away"
    surely_inside_at: float = math.inf
    """The join time plus the player timeout. A direct event first seen after that cannot predate the join."""


@dataclasses.dataclass(slots=True)
class ChannelLog:
    durable: bool = False
    has_delivered: bool = False
    """A player has got an event or a message."""
    events: dict[str, LoggedEvent] = dataclasses.field(default_factory=dict)
    memberships: list[Membership] = dataclasses.field(default_factory=list)

    def event(self, id_: str, type_: str, sequence: int | None) -> LoggedEvent:
        """Get or create the event with this id."""
        if id_ not in self.events:
            self.events[id_] = LoggedEvent(id_, type_, sequence)
        return self.events[id_]
