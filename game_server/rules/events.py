"""Event payloads, and deterministic IDs for events that several processes may publish.

Each player event has a ``source``, which identifies its connection, and a ``number``, which increases with each event
from that source. The reducer uses them to skip duplicates. Some events also carry the ``phase`` they are meant for, so
that a double click on "next" can't advance the room twice.
"""

from __future__ import annotations

import uuid
from typing import Annotated

import msgspec
from msgspec import Meta

from game_server.rules.settings import Rules

__all__ = [
    "DID_NOT_FINISH",
    "Checked",
    "Closed",
    "Connected",
    "Created",
    "Disconnected",
    "Emoted",
    "Expired",
    "GameInput",
    "GraceElapsed",
    "Heartbeat",
    "HostElapsed",
    "HostGiven",
    "Joined",
    "Kicked",
    "Left",
    "MinigameFinished",
    "PhaseElapsed",
    "PlayerEvent",
    "Readied",
    "Recorded",
    "RouletteFinished",
    "SettingsChanged",
    "Standing",
    "Started",
    "WentOn",
    "deterministic_id",
]

DID_NOT_FINISH = -1
"""The score of a player who didn't finish a minigame, such as a racer who never crossed the line."""

PlayerId = Annotated[str, Meta(min_length=1, max_length=40)]
Source = Annotated[str, Meta(min_length=1, max_length=80)]
Count = Annotated[int, Meta(ge=0, lt=1 << 53)]
Emote = Annotated[str, Meta(min_length=1, max_length=16)]


class Created(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A room was created. Its ``secret`` is never sent to clients.

    ``room`` is a UUID, needed because join codes are reused. ``at`` is the creation time in Unix milliseconds. The
    room's lifetime starts then, even if the event is published late. ``player`` is the host.
    """

    room: str
    at: Count
    code: str
    secret: Annotated[bytes, Meta(min_length=16, max_length=64)]
    player: PlayerId
    name: str
    source: Source
    rules: Rules = Rules()
    edition: int = 1


class PlayerEvent(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Fields common to all player events."""

    player: PlayerId
    source: Source
    number: Count


class Joined(PlayerEvent, frozen=True, kw_only=True):
    """A player asked to join. ``name`` is already normalized."""

    name: str


class Connected(PlayerEvent, frozen=True, kw_only=True):
    """An away player reconnected. ``source`` identifies the new session."""


class Disconnected(PlayerEvent, frozen=True, kw_only=True):
    """A player's last connection closed, ending the session ``source``."""


class Readied(PlayerEvent, frozen=True, kw_only=True):
    """A player's readiness changed."""

    ready: bool


class Left(PlayerEvent, frozen=True, kw_only=True):
    """A player left permanently."""

    lobby_only: bool = False


class Kicked(PlayerEvent, frozen=True, kw_only=True):
    """The host removed ``target`` from the lobby."""

    target: PlayerId


class HostGiven(PlayerEvent, frozen=True, kw_only=True):
    """The host made ``target`` the new host."""

    target: PlayerId


class SettingsChanged(PlayerEvent, frozen=True, kw_only=True):
    """The host changed the room's settings."""

    weight: Annotated[int, Meta(ge=10, le=90)] | None = None
    rounds: Annotated[int, Meta(ge=1, le=10)] | None = None
    games: Annotated[tuple[str, ...], Meta(min_length=1, max_length=10)] | None = None


class Started(PlayerEvent, frozen=True, kw_only=True):
    """The host started the first minigame."""

    phase: Count


class WentOn(PlayerEvent, frozen=True, kw_only=True):
    """The host called ``next`` to end a phase early."""

    phase: Count


class Emoted(PlayerEvent, frozen=True, kw_only=True):
    """A player sent an emote."""

    emote: Emote


class GameInput(PlayerEvent, frozen=True, kw_only=True):
    """A move in the running minigame. ``move`` is decoded later, using that minigame's move types."""

    phase: Count
    move: msgspec.Raw


class PhaseElapsed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A phase timed out."""

    room: str
    phase: Count


class GraceElapsed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A player was away from the lobby too long. ``absence`` identifies which disconnection timed out."""

    room: str
    player: PlayerId
    absence: Count


class HostElapsed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The host was away too long, so the role passes to ``heir``.

    ``absences`` is the heir's count. It gives the timer a new event ID if the heir drops out and comes back.
    """

    room: str
    heir: PlayerId
    absences: Count


class Heartbeat(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The game can take input. Published once a second while a deadline is running and the room is otherwise quiet."""

    room: str


class Expired(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The room's lifetime ended."""

    room: str


class Closed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The servers discard the room, a minute after its lifetime ends."""

    room: str


class Recorded(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A result was saved. ``game`` is the minigame's number, or 0 for the roulette, which names the ``payer``."""

    room: str
    game: Count
    payer: str | None = None


class Checked(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The room's saved results were sent again, after Redis may have lost events at the time ``rewound_at``."""

    room: str
    rewound_at: Count


class Standing(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """One player's minigame result. The new ``probability`` of paying and its ``change`` are in units of 0.01%."""

    player: str
    name: str
    score: int
    place: int
    probability: int
    change: int


class MinigameFinished(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Minigame ``number`` (starting at 1) ended at time ``at``."""

    room: str
    code: str
    number: int
    game: str
    at: int
    standings: tuple[Standing, ...]


class RouletteFinished(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The wheel chose the payer. Includes everyone's ``probabilities``, in units of 0.01%."""

    room: str
    code: str
    at: int
    payer: str
    name: str
    probabilities: dict[str, int]


def deterministic_id(room: str, *parts: str | int) -> uuid.UUID:
    """Derive an event ID that is the same in every process."""
    return uuid.uuid5(uuid.UUID(room), "/".join(map(str, parts)))
