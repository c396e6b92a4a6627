"""Immutable room and player state. Applying an entry creates a new room that shares the unchanged parts.

These objects make up most of a server's heap, so ``gc=False`` excludes them from garbage collection to keep pauses
short. This is safe because they contain no reference cycles.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Literal

import msgspec

from game_server.rules.events import MinigameFinished
from game_server.rules.settings import RoomSettings, Rules

__all__ = ["TRANSITIONS", "VISIBLE_AFTER_EXPIRY_MS", "Player", "Removal", "Room", "Status"]

VISIBLE_AFTER_EXPIRY_MS = 60_000
"""How many milliseconds a room remains visible after its lifetime ends."""

Removal = Literal["left", "kicked", "away"]
"""Why a player is no longer in a room."""


class Status(StrEnum):
    """The state of a room."""

    READY = "READY"
    """The lobby: players come, go, and get ready."""
    PLAYING = "PLAYING"
    """A minigame is running, including its introduction and breaks."""
    SCORE_BOARD = "SCORE_BOARD"
    """The scores and places of the last minigame."""
    ROULETTE = "ROULETTE"
    """The wheel shows the current odds, before the next minigame or the final spin."""
    DONE = "DONE"
    """The room has ended: a payer was chosen, everyone left, or the lifetime expired."""


TRANSITIONS: dict[Status, frozenset[Status]] = {
    Status.READY: frozenset({Status.PLAYING, Status.DONE}),
    Status.PLAYING: frozenset({Status.SCORE_BOARD, Status.DONE}),
    Status.SCORE_BOARD: frozenset({Status.ROULETTE, Status.DONE}),
    Status.ROULETTE: frozenset({Status.PLAYING, Status.DONE}),
    Status.DONE: frozenset(),
}


class Player(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A player in a room.

    ``connection`` identifies the current session, which lasts until the player is marked as away and may span several
    WebSocket connections. It is None while the player is away. ``seen`` maps each source to its last event number, for
    deduplication.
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
    """A room's state as of the entry ``last``. Times are Unix milliseconds on the stream's clock.

    - ``phase`` increases with each new status or minigame stage. The current phase runs from ``began`` to ``ends``,
      which is None if there is no time limit.
    - ``players`` are in joining order. ``barred`` lists the player IDs that can't join again, and
      ``removed`` says why for those who had a seat.
    - ``probabilities`` holds each player's chance of paying, in units of 0.01%. It is empty in READY.
    - ``playing`` is the name of the running minigame, and ``game`` is its state.
    - ``recorded`` lists the numbers of the results saved in the database, with 0 for the roulette.
    - ``heard`` is the last time that the game could take input, and ``resumes`` is the end of the latest pause.
    - ``checked`` is the time of the latest data loss after which the room was found to have all saved results, or 0.
    - ``lost`` means that the room was closed because Redis lost some of its events (see ``losses``).
    """

    id: str
    code: str
    secret: bytes
    rules: Rules
    edition: int = 1
    created: int
    last: tuple[int, int]
    status: Status = Status.READY
    phase: int = 0
    began: int
    ends: int | None = None
    heard: int | None = None
    resumes: int | None = None
    host: str
    players: tuple[Player, ...]
    settings: RoomSettings = RoomSettings()
    barred: tuple[str, ...] = ()
    removed: dict[str, Removal] = {}
    probabilities: tuple[int, ...] = ()
    playing: str | None = None
    game: Any = None
    results: tuple[MinigameFinished, ...] = ()
    recorded: tuple[int, ...] = ()
    payer: str | None = None
    ended: Literal["played", "empty", "expired"] | None = None
    checked: int = 0
    lost: bool = False

    def player(self, player_id: str) -> Player | None:
        """Return the player with this ID, or None."""
        for player in self.players:
            if player.id == player_id:
                return player
        return None

    @property
    def last_id(self) -> str:
        """The ID of the last applied entry."""
        return f"{self.last[0]}-{self.last[1]}"

    @property
    def expires(self) -> int:
        """The time when the room ends, even if a game is still running."""
        return self.created + self.rules.lifetime

    @property
    def closes(self) -> int:
        """The time when the servers discard the room."""
        return self.expires + VISIBLE_AFTER_EXPIRY_MS

    @property
    def next_game(self) -> str | None:
        """The first minigame without a result (possibly the running one), or None after the last round."""
        played = len(self.results)
        games = self.settings.games
        return games[played % len(games)] if played < self.settings.rounds else None
