"""How a room gets from phase to phase: minigames begin and end, the wheel is spun, the room is over."""

from __future__ import annotations

from typing import Any, Literal

from msgspec.structs import replace

from game_server.rules import roulette
from game_server.rules.effects import Effect, Finished
from game_server.rules.entry import Entry
from game_server.rules.events import MinigameFinished, RouletteFinished, Standing
from game_server.rules.games.base import Move, Now
from game_server.rules.games.registry import GAMES, game_settings
from game_server.rules.randomness import Randomness
from game_server.rules.refusals import Refusal
from game_server.rules.state import TRANSITIONS, Room, Status

__all__ = [
    "Step",
    "begin_game",
    "end",
    "end_phase",
    "go_on",
    "phase_closes",
    "play",
    "takes_no_moves",
    "unrecorded_results",
]

Step = tuple[Room, tuple[Effect, ...]]
"""The changed room, and what the server must do."""


def phase_closes(room: Room) -> int | None:
    """From when on ``phase.elapsed`` counts, or None if no time limit is set.

    While players can move, the room waits a little longer, for moves that are on their way.
    """
    if room.ends is None:
        return None
    can_move = room.playing is not None and GAMES[room.playing].takes_moves(room.game)
    return room.ends + room.rules.grace if can_move else room.ends


def takes_no_moves(room: Room, phase: int) -> Refusal | None:
    """Why a move for this phase can count neither now nor after any later entry. None if it may count."""
    if phase < room.phase:
        return Refusal.TOO_LATE
    if phase == room.phase and room.playing is not None and not GAMES[room.playing].takes_moves(room.game):
        return Refusal.TOO_EARLY
    return None


def begin_game(room: Room, entry: Entry) -> Room:
    """Begin the next minigame. There must be one."""
    name = room.next_game
    assert name is not None
    player_ids = tuple(player.id for player in room.players)
    game = GAMES[name]
    state = game.begin(game_settings(room.rules, name), player_ids, _now(room, entry))
    probabilities = room.probabilities or roulette.start(len(player_ids))
    return _enter(room, Status.PLAYING, entry, game.ends(state), playing=name, game=state, probabilities=probabilities)


def play(room: Room, player: str, move: Move, entry: Entry) -> Step | Refusal:
    """Make a move in the running minigame. The caller has checked phase and time."""
    assert room.playing is not None
    state = GAMES[room.playing].play(room.game, player, move, _now(room, entry))
    return state if isinstance(state, Refusal) else _continue_game(room, state, entry)


def end_phase(room: Room, entry: Entry) -> Step:
    """The time of the phase is up."""
    if room.playing is None:
        return go_on(room, entry)
    return _continue_game(room, GAMES[room.playing].elapsed(room.game, _now(room, entry)), entry)


def go_on(room: Room, entry: Entry) -> Step:
    """From the score board to the wheel. From the wheel to the next minigame, or spin it after the last one."""
    if room.status is Status.SCORE_BOARD:
        return _enter(room, Status.ROULETTE, entry, entry.milliseconds + room.rules.roulette), ()
    if room.next_game is not None:
        return begin_game(room, entry), ()
    seat = roulette.winner(room.probabilities, Randomness(room.secret, room.id, entry.id, "wheel"))
    room = end(room, "played", entry, payer=room.players[seat].id)
    return room, (_payer_result(room),)


def end(room: Room, why: Literal["played", "empty", "expired"], entry: Entry, **changes: Any) -> Room:
    """End the room, whatever happens in it."""
    return _enter(room, Status.DONE, entry, None, ended=why, playing=None, game=None, **changes)


def unrecorded_results(room: Room) -> tuple[Finished, ...]:
    """The results that the database does not have yet, as far as the room's entries say.

    The process that saw a minigame end may have died before it published the result. So every process can do it.
    """
    missing = [Finished("minigame.finished", result) for result in room.results if result.number not in room.recorded]
    if room.payer is not None and 0 not in room.recorded:
        missing.append(_payer_result(room))
    return tuple(missing)


def _continue_game(room: Room, state: Any, entry: Entry) -> Step:
    if state is room.game:
        return room, ()
    assert room.playing is not None
    game = GAMES[room.playing]
    ends = game.ends(state)
    if ends is None:
        return _finish_game(room, state, entry)
    if game.stage(state) == game.stage(room.game):
        return replace(room, game=state, ends=ends), ()
    return replace(room, game=state, ends=ends, phase=room.phase + 1, began=entry.milliseconds), ()


def _finish_game(room: Room, state: Any, entry: Entry) -> Step:
    assert room.playing is not None
    game = GAMES[room.playing]
    scores = game.scores(state)
    places = roulette.places(scores, low_wins=game.low_wins)
    probabilities = roulette.adjust(
        room.probabilities,
        [places[player.id] for player in room.players],
        room.settings.rounds,
        room.settings.weight,
    )
    result = MinigameFinished(
        room=room.id,
        code=room.code,
        number=len(room.results) + 1,
        game=room.playing,
        at=entry.milliseconds,
        standings=tuple(
            Standing(
                player=player.id,
                name=player.name,
                score=scores[player.id],
                place=places[player.id],
                probability=after,
                change=after - before,
            )
            for player, after, before in zip(room.players, probabilities, room.probabilities, strict=True)
        ),
    )
    room = _enter(
        room,
        Status.SCORE_BOARD,
        entry,
        entry.milliseconds + room.rules.score_board,
        playing=None,
        game=None,
        probabilities=probabilities,
        results=(*room.results, result),
    )
    return room, (Finished("minigame.finished", result),)


def _payer_result(room: Room) -> Finished:
    payer = room.player(room.payer or "")
    assert payer is not None
    result = RouletteFinished(
        room=room.id,
        code=room.code,
        at=room.began,
        payer=payer.id,
        name=payer.name,
        probabilities={player.id: value for player, value in zip(room.players, room.probabilities, strict=True)},
    )
    return Finished("roulette.finished", result)


def _enter(room: Room, status: Status, entry: Entry, ends: int | None, **changes: Any) -> Room:
    """The room in the first phase of another status."""
    if status not in TRANSITIONS[room.status]:
        raise AssertionError(f"a room cannot go from {room.status} to {status}")
    return replace(room, status=status, phase=room.phase + 1, began=entry.milliseconds, ends=ends, **changes)


def _now(room: Room, entry: Entry) -> Now:
    present = frozenset([player.id for player in room.players if not player.left])
    return Now(entry.milliseconds, Randomness(room.secret, room.id, entry.id, "game"), present)
