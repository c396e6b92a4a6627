"""The room data that players may see. Views copy public fields explicitly, so a new secret field can't leak."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from game_server.rules.games.registry import GAMES
from game_server.rules.outages import game_time
from game_server.rules.settings import RoomSettings
from game_server.rules.state import Room, Status

__all__ = ["PlayerView", "ResultView", "RoomView", "StandingView", "live_view", "public_view"]


class PlayerView(msgspec.Struct, frozen=True, gc=False):
    """`probability` is the player's chance of paying, in units of 0.01%. It is null in the lobby."""

    id: str
    name: str
    host: bool
    ready: bool
    connected: bool
    left: bool
    probability: int | None


class StandingView(msgspec.Struct, frozen=True, gc=False):
    """One player's minigame result. The new `probability` of paying and its `change` are in units of 0.01%.

    In a race, `score` is the time in microseconds, or -1 for a player who didn't finish.
    """

    player: str
    score: int
    place: int
    probability: int
    change: int


class ResultView(msgspec.Struct, frozen=True, gc=False):
    """A finished minigame. `number` starts at 1, and `recorded` is true once the result is saved."""

    number: int
    game: str
    standings: tuple[StandingView, ...]
    recorded: bool


class RoomView(msgspec.Struct, frozen=True, gc=False):
    """A room's public state.

    - `phase` numbers the current step of the game. Send it with moves, `start` and `next`.
    - `ends` is the phase's deadline, if any.
    - `resumes` is set after an outage. Until that time, the game is paused and moves are refused.
    - `rewound` is the last time that a server failure may have undone the latest events, if any.
    - `game` is the running minigame's state, and `playable` lists all minigames.
    - `you` is your player ID in `welcome`, and null elsewhere.
    - `payer` is the player who pays, and `recorded` is true once that result is saved.
    """

    code: str
    status: Status
    phase: int
    began: int
    ends: int | None
    resumes: int | None
    rewound: int | None
    expires: int
    players: tuple[PlayerView, ...]
    settings: RoomSettings
    playable: tuple[str, ...]
    playing: str | None
    next_game: str | None
    game: dict[str, Any] | None
    results: tuple[ResultView, ...]
    payer: str | None
    ended: Literal["played", "empty", "expired"] | None
    recorded: bool
    you: str | None = None


def public_view(room: Room, for_player: str | None = None, *, at: int | None = None) -> RoomView:
    """The room as its players see it at the time ``at`` (default: at its last entry).

    It is the same for all players, except for ``you``, so one encoded message can go to all of them.
    """
    at = room.last[0] if at is None else at
    probabilities = room.probabilities or (None,) * len(room.players)
    return RoomView(
        code=room.code,
        status=room.status,
        phase=room.phase,
        began=room.began,
        ends=room.ends,
        resumes=room.resumes,
        rewound=room.checked or None,
        expires=room.expires,
        players=tuple(
            PlayerView(
                player.id,
                player.name,
                player.id == room.host,
                player.ready,
                player.connection is not None,
                player.left,
                probability,
            )
            for player, probability in zip(room.players, probabilities, strict=True)
        ),
        settings=room.settings,
        playable=tuple(GAMES),
        playing=room.playing,
        next_game=room.next_game,
        game=None if room.playing is None else GAMES[room.playing].view(room.game, game_time(room, at)),
        results=tuple(
            ResultView(
                result.number,
                result.game,
                tuple(
                    StandingView(line.player, line.score, line.place, line.probability, line.change)
                    for line in result.standings
                ),
                result.number in room.recorded,
            )
            for result in room.results
        ),
        payer=room.payer,
        ended=room.ended,
        recorded=0 in room.recorded,
        you=for_player,
    )


def live_view(room: Room, at: int) -> dict[str, Any] | None:
    """Return the state that changes between events, such as race positions, at time ``at``. None if there is none."""
    return None if room.playing is None else GAMES[room.playing].live(room.game, game_time(room, at))
