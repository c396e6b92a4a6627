"""A room and its players. These objects never change: an entry makes a new room, which shares the unchanged parts.

``gc=False`` keeps them out of garbage collection, which would take long, since they are most of what a server holds.
That is safe because they contain no references in a circle.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Literal

import msgspec

from game_server.rules.events import MinigameFinished
from game_server.rules.settings import RoomSettings, Rules

__all__ = ["KEPT", "TRANSITIONS", "Player", "Room", "Status"]

KEPT = 60_000
"""Milliseconds for which players can still see a room after its lifetime."""


class Status(StrEnum):
    """The state of a room."""

    READY = "READY"
    """The lobby: players come, go, and get ready."""
    PLAYING = "PLAYING"
    """A minigame runs. Its introduction and its breaks are part of it."""
    SCORE_BOARD = "SCORE_BOARD"
    """The scores and places of the last minigame."""
    ROULETTE = "ROULETTE"
    """The wheel before the next minigame, or before it is spun."""
    DONE = "DONE"
    """The room is over: somebody pays, everybody has left, or the hour has passed."""


TRANSITIONS: dict[Status, frozenset[Status]] = {
    Status.READY: frozenset({Status.PLAYING, Status.DONE}),
    Status.PLAYING: frozenset({Status.SCORE_BOARD, Status.DONE}),
    Status.SCORE_BOARD: frozenset({Status.ROULETTE, Status.DONE}),
    Status.ROULETTE: frozenset({Status.PLAYING, Status.DONE}),
    Status.DONE: frozenset(),
}


class Player(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A seat. ``connection`` names the present stay of the player, and is None while the player is away.

    ``seen`` has the number of the last event by source, so that an event that comes twice counts once.
    """

    id: str
    name: str
    ready: bool = False
    connection: str | None
    away_since: int | None = None
    absences: int = 0
    left: bool = False
    seen: dict[str, int]


class Room(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A room after its entry ``last``. Times are Unix milliseconds by the stream's clock.

    - ``phase`` counts the steps of the evening. It began at ``began`` and ends at ``ends``, or only when a player acts.
    - ``players`` are in the order of their arrival. ``barred`` are the player ids that cannot come in again.
    - ``probabilities`` to pay are in 1/100 %, one per player, and empty in READY.
    - ``playing`` is the name of the running minigame, and ``game`` its state.
    - ``recorded`` has the numbers of the results that the database has; 0 is the roulette.
    """

    id: str
    code: str
    secret: bytes
    rules: Rules
    created: int
    last: tuple[int, int]
    status: Status = Status.READY
    phase: int = 0
    began: int
    ends: int | None = None
    host: str
    players: tuple[Player, ...]
    settings: RoomSettings = RoomSettings()
    barred: tuple[str, ...] = ()
    probabilities: tuple[int, ...] = ()
    playing: str | None = None
    game: Any = None
    results: tuple[MinigameFinished, ...] = ()
    recorded: tuple[int, ...] = ()
    payer: str | None = None
    ended: Literal["played", "empty", "expired"] | None = None

    def player(self, player_id: str) -> Player | None:
        """The player with this id, or None."""
        for player in self.players:
            if player.id == player_id:
                return player
        return None

    @property
    def last_id(self) -> str:
        """The id of the last entry."""
        return f"{self.last[0]}-{self.last[1]}"

    @property
    def expires(self) -> int:
        """When the room is over, whatever happens in it."""
        return self.created + self.rules.lifetime

    @property
    def closes(self) -> int:
        """When the room is forgotten."""
        return self.expires + KEPT

    @property
    def next_game(self) -> str | None:
        """The next minigame, or None when all rounds are played."""
        played = len(self.results)
        games = self.settings.games
        return games[played % len(games)] if played < self.settings.rounds else None
