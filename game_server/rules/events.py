"""The data of each event in a room's stream, and the ids of events that several processes may publish.

A player's event has a ``source``, which names the connection that it came from, and a ``number``, which rises with
each of its events. So an event that comes twice counts once. Some events also name their ``phase``: a second
click on "next" names a phase that is over, and does nothing.
"""

from __future__ import annotations

import uuid
from typing import Annotated

import msgspec
from msgspec import Meta

from game_server.rules.settings import Rules

__all__ = [
    "Closed",
    "Connected",
    "Created",
    "Disconnected",
    "Emoted",
    "Expired",
    "GameInput",
    "GraceElapsed",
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

PlayerId = Annotated[str, Meta(min_length=1, max_length=40)]
Source = Annotated[str, Meta(min_length=1, max_length=80)]
Count = Annotated[int, Meta(ge=0, lt=1 << 53)]
Emote = Annotated[str, Meta(min_length=1, max_length=16)]


class Created(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A room was created. ``secret`` never leaves the servers.

    ``room`` is its UUID, because join codes are used again. ``at`` is when it was created, in Unix milliseconds: the
    room's hour begins then, even if the event comes late. ``player`` is the host.
    """

    room: str
    at: Count
    code: str
    secret: Annotated[bytes, Meta(min_length=16, max_length=64)]
    player: PlayerId
    name: str
    source: Source
    rules: Rules = Rules()


class PlayerEvent(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The fields of every player's event."""

    player: PlayerId
    source: Source
    number: Count


class Joined(PlayerEvent, frozen=True, kw_only=True):
    """A new player wants to come in. ``name`` is clean."""

    name: str


class Connected(PlayerEvent, frozen=True, kw_only=True):
    """A player who was away is back. ``source`` names this stay."""


class Disconnected(PlayerEvent, frozen=True, kw_only=True):
    """A player has no connection any more. ``source`` names the stay that has ended."""


class Readied(PlayerEvent, frozen=True, kw_only=True):
    """A player is ready, or not ready any more. The host need not be ready."""

    ready: bool


class Left(PlayerEvent, frozen=True, kw_only=True):
    """A player leaves for good. After the start the seat stays, and may still have to pay."""


class Kicked(PlayerEvent, frozen=True, kw_only=True):
    """The host removes ``target``. Only in READY."""

    target: PlayerId


class HostGiven(PlayerEvent, frozen=True, kw_only=True):
    """The host makes ``target`` the new host."""

    target: PlayerId


class SettingsChanged(PlayerEvent, frozen=True, kw_only=True):
    """The host changes some of the settings. Only in READY."""

    weight: Annotated[int, Meta(ge=10, le=90)] | None = None
    rounds: Annotated[int, Meta(ge=1, le=10)] | None = None
    games: Annotated[tuple[str, ...], Meta(min_length=1, max_length=10)] | None = None


class Started(PlayerEvent, frozen=True, kw_only=True):
    """The host begins the first game."""

    phase: Count


class WentOn(PlayerEvent, frozen=True, kw_only=True):
    """The host goes on before the time is up: from the score board, to the next game, or by spinning the wheel."""

    phase: Count


class Emoted(PlayerEvent, frozen=True, kw_only=True):
    """A player says something short to the others."""

    emote: Emote


class GameInput(PlayerEvent, frozen=True, kw_only=True):
    """A move in the running minigame, which checks ``move``."""

    phase: Count
    move: msgspec.Raw


class PhaseElapsed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The time of a phase is up."""

    room: str
    phase: Count


class GraceElapsed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A player was away for too long in READY. ``absence`` counts the player's absences."""

    room: str
    player: PlayerId
    absence: Count


class Expired(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The room's hour is over."""

    room: str


class Closed(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The servers forget the room, a minute after its hour."""

    room: str


class Recorded(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The database has a result. ``game`` is its number, from 1, or 0 for the roulette."""

    room: str
    game: Count


class Standing(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """One player's result in a minigame. ``probability`` to pay after it, and its ``change``, in 1/100 %."""

    player: str
    name: str
    score: int
    place: int
    probability: int
    change: int


class MinigameFinished(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """The result of a minigame. ``number`` counts from 1; ``at`` is in Unix milliseconds."""

    room: str
    code: str
    number: int
    game: str
    at: int
    standings: tuple[Standing, ...]


class RouletteFinished(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Who pays, and the ``probabilities`` of all players in 1/100 %."""

    room: str
    code: str
    at: int
    payer: str
    name: str
    probabilities: dict[str, int]


def deterministic_id(room: str, *parts: str | int) -> uuid.UUID:
    """An event id that is the same in every process."""
    return uuid.uuid5(uuid.UUID(room), "/".join(map(str, parts)))
