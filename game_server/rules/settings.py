"""Durations and limits of a room. ``room.created`` carries them, so that all processes use the same ones."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

__all__ = ["EDITION", "RoomSettings", "Rules"]

EDITION = 3
"""The edition of the rules for new rooms.

All processes must compute the same room from the same entries, including entries that an earlier release has already
applied. A room therefore keeps its edition, and a rule that changes the outcome of an entry checks ``Room.edition``.
Edition 1 is that of release 1.11, and edition 2 that of 2.1.
"""

Milliseconds = Annotated[int, Meta(ge=0, le=3_600_000)]


class Rules(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Durations (in milliseconds) and limits, fixed when the room is created.

    - `grace`: how long moves are still accepted after a phase's deadline, to allow for latency.
    - `away`: how long a disconnected player keeps a seat in the lobby.
    - `host_away`: how long a disconnected host keeps the role while others are connected.
    - `lifetime`: the room's maximum age.
    - `score_board`, `roulette`: how long these screens are shown, unless the host calls `next`.
    - `arrivals`: the maximum total number of players, including those who left or were refused. This bounds memory use.
    - `games`: overrides for each minigame's settings.
    """

    grace: Milliseconds = 250
    away: Milliseconds = 300_000
    host_away: Milliseconds = 30_000
    lifetime: Milliseconds = 3_600_000
    score_board: Milliseconds = 8_000
    roulette: Milliseconds = 12_000
    max_players: Annotated[int, Meta(ge=2, le=9)] = 9
    arrivals: Annotated[int, Meta(ge=2, le=1_000)] = 200
    games: dict[str, dict[str, int]] = {}


class RoomSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Settings that the host can change in the lobby.

    - `weight`: how strongly results affect the odds of paying, as a percentage.
    - `rounds`: the number of minigames before the wheel spins.
    - `games`: the minigames to play in rotation.
    """

    weight: Annotated[int, Meta(ge=10, le=90)] = 70
    rounds: Annotated[int, Meta(ge=1, le=10)] = 2
    games: Annotated[tuple[str, ...], Meta(min_length=1, max_length=10)] = ("cards", "racing")
