"""Phase transitions: starting and finishing minigames, spinning the wheel and ending the room."""

from __future__ import annotations

from typing import Any, Literal

from msgspec.structs import replace

from game_server.rules import roulette
from game_server.rules.effects import Effect, Finished
from game_server.rules.entry import Entry
from game_server.rules.events import DID_NOT_FINISH, MinigameFinished, RouletteFinished, Standing
from game_server.rules.games.base import Move, Now
from game_server.rules.games.registry import GAMES, game_settings
from game_server.rules.outages import game_time
from game_server.rules.randomness import Randomness
from game_server.rules.refusals import Refusal
from game_server.rules.state import TRANSITIONS, Room, Status

__all__ = [
    "Step",
    "begin_game",
    "definite_refusal",
    "end",
    "end_phase",
    "go_on",
    "phase_closes",
    "play",
    "redeal",
    "stop_waiting_for",
    "unrecorded_results",
]

Step = tuple[Room, tuple[Effect, ...]]
"""The updated room and the resulting effects."""


def phase_closes(room: Room) -> int | None:
    """Return the earliest time at which ``phase.elapsed`` is accepted, or None if the phase has no time limit.

    Phases that accept moves get an extra grace period for moves still in flight.
    """
    if room.ends is None:
        return None
    can_move = room.playing is not None and GAMES[room.playing].takes_moves(room.game)
    return room.ends + room.rules.grace if can_move else room.ends


def definite_refusal(room: Room, phase: int) -> Refusal | None:
    """Return the refusal if a move for ``phase`` can never be accepted, even after later entries. Otherwise None."""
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
    room = _enter(room, Status.PLAYING, entry, game.ends(state), playing=name, game=state, probabilities=probabilities)
    for player in room.players:
        if player.left:
            room = stop_waiting_for(room, player.id, entry)
    return room


def stop_waiting_for(room: Room, player: str, entry: Entry) -> Room:
    """Tell the running minigame, if any, that a player has left."""
    if room.playing is None or room.edition < 2:
        return room
    return _continue_game(room, GAMES[room.playing].leave(room.game, player, _now(room, entry)), entry)[0]


def redeal(room: Room, entry: Entry) -> Room:
    """Replace the running minigame's secrets, which events that Redis has lost may have revealed."""
    if room.playing is None or room.edition < 3:
        return room
    return replace(room, game=GAMES[room.playing].redeal(room.game, _now(room, entry)))


def play(room: Room, player: str, move: Move, entry: Entry) -> Step | Refusal:
    """Make a move in the running minigame. The caller has checked phase and time."""
    assert room.playing is not None
    state = GAMES[room.playing].play(room.game, player, move, _now(room, entry))
    return state if isinstance(state, Refusal) else _continue_game(room, state, entry)


def end_phase(room: Room, entry: Entry) -> Step:
    """Advance the room when its phase times out."""
    if room.playing is None:
        return go_on(room, entry)
    return _continue_game(room, GAMES[room.playing].elapsed(room.game, _now(room, entry)), entry)


def go_on(room: Room, entry: Entry) -> Step:
    """Advance from the scoreboard to the wheel, or from the wheel to the next minigame or the final spin."""
    if room.status is Status.SCORE_BOARD:
        return _enter(room, Status.ROULETTE, entry, entry.milliseconds + room.rules.roulette), ()
    if room.next_game is not None:
        return begin_game(room, entry), ()
    seat = roulette.draw_payer(room.probabilities, Randomness(room.secret, room.id, entry.id, "wheel"))
    room = end(room, "played", entry, payer=room.players[seat].id)
    return room, (_payer_result(room),)


def end(room: Room, why: Literal["played", "empty", "expired"], entry: Entry, **changes: Any) -> Room:
    """End the room, abandoning any running minigame."""
    return _enter(room, Status.DONE, entry, None, ended=why, playing=None, game=None, **changes)


def unrecorded_results(room: Room) -> tuple[Finished, ...]:
    """Return the results that no event has confirmed as saved yet.

    They derive from the room's state so that any process can publish them, even if another crashed before doing so.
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
    return replace(room, game=state, ends=ends, phase=room.phase + 1, began=game_time(room, entry.milliseconds)), ()


def _finish_game(room: Room, state: Any, entry: Entry) -> Step:
    assert room.playing is not None
    game = GAMES[room.playing]
    scores = game.scores(state)
    unfinished = game.unfinished(state) if room.edition >= 2 else ()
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
                score=DID_NOT_FINISH if player.id in unfinished else scores[player.id],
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
    """Move the room to ``status`` and start a new phase."""
    if status not in TRANSITIONS[room.status]:
        raise AssertionError(f"a room cannot go from {room.status} to {status}")
    return replace(room, status=status, phase=room.phase + 1, began=entry.milliseconds, ends=ends, **changes)


def _now(room: Room, entry: Entry) -> Now:
    present = frozenset([player.id for player in room.players if not player.left])
    return Now(game_time(room, entry.milliseconds), Randomness(room.secret, room.id, entry.id, "game"), present)
