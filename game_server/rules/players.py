"""Handlers for player events, one per event type. Except for joins, the reducer first checks room membership.

Each handler returns either a refusal, or the updated room and its effects. If there is nothing to change, it returns
the same room and no effects.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from game_server.rules import events, phases
from game_server.rules.effects import Announced, Refused, Removed
from game_server.rules.entry import Entry
from game_server.rules.games.registry import GAMES, decode_move, op
from game_server.rules.names import clean_name, name_key
from game_server.rules.phases import Step
from game_server.rules.refusals import Refusal
from game_server.rules.state import Player, Removal, Room, Status

__all__ = [
    "change_player",
    "connected",
    "disconnected",
    "emoted",
    "host_given",
    "joined",
    "kicked",
    "left",
    "moved",
    "readied",
    "remove",
    "settings_changed",
    "started",
    "went_on",
]

Outcome = Step | Refusal


def joined(room: Room, event: events.Joined, entry: Entry) -> Outcome:
    """Add a player to the lobby."""
    if room.status is not Status.READY:
        return Refusal.ALREADY_STARTED
    if clean_name(event.name) != event.name:
        return Refusal.NAME_INVALID
    if event.player in room.barred:
        return Refusal.NOT_IN_ROOM
    if len(room.players) + len(room.barred) >= room.rules.arrivals:
        return Refusal.ROOM_FULL
    why = None
    if len(room.players) >= room.rules.max_players:
        why = Refusal.ROOM_FULL
    elif name_key(event.name) in {name_key(player.name) for player in room.players}:
        why = Refusal.NAME_TAKEN
    if why is not None:
        # Bar the player ID, so that a duplicate of this refused event can't succeed once a seat is free.
        return replace(room, barred=(*room.barred, event.player)), (Refused(entry.event_id, event.player, why),)
    player = Player(id=event.player, name=event.name, connection=event.source, seen={event.source: event.number})
    return _announce(replace(room, players=(*room.players, player)), entry, player=event.player, name=event.name)


def connected(room: Room, event: events.Connected, entry: Entry) -> Outcome:
    """Start a new session for the player (see ``Player.connection``)."""
    player = _player(room, event)
    room = change_player(room, player, connection=event.source, away_since=None)
    return (room, ()) if player.connection is not None else _announce(room, entry, player=event.player)


def disconnected(room: Room, event: events.Disconnected, entry: Entry) -> Outcome:
    """Mark the player as away, unless the event refers to an earlier session."""
    player = _player(room, event)
    if player.connection != event.source:
        return room, ()
    absences = player.absences + 1
    ready = player.ready and room.edition >= 2
    room = change_player(room, player, connection=None, away_since=entry.milliseconds, absences=absences, ready=ready)
    return _announce(room, entry, player=event.player)


def readied(room: Room, event: events.Readied, entry: Entry) -> Outcome:
    """Update a player's readiness in the lobby."""
    if room.status is not Status.READY:
        return Refusal.WRONG_STATE
    player = _player(room, event)
    if player.ready == event.ready:
        return room, ()
    return _announce(change_player(room, player, ready=event.ready), entry, player=event.player, ready=event.ready)


def left(room: Room, event: events.Left, entry: Entry) -> Outcome:
    """Remove a player who chose to leave, unless they agreed only to leave the lobby and the game has since started."""
    if event.lobby_only and room.status is not Status.READY and room.edition >= 2:
        return Refusal.TOO_LATE
    return remove(room, event.player, "left", entry)


def kicked(room: Room, event: events.Kicked, entry: Entry) -> Outcome:
    """Let the host remove another player from the lobby."""
    if event.player != room.host:
        return Refusal.NOT_HOST
    if room.status is not Status.READY:
        return Refusal.WRONG_STATE
    if event.target == event.player or room.player(event.target) is None:
        return Refusal.NO_SUCH_PLAYER
    return remove(room, event.target, "kicked", entry)


def host_given(room: Room, event: events.HostGiven, entry: Entry) -> Outcome:
    """Let the host transfer the role to a player who hasn't left."""
    if event.player != room.host:
        return Refusal.NOT_HOST
    target = room.player(event.target)
    if target is None or target.left:
        return Refusal.NO_SUCH_PLAYER
    if target.id == room.host:
        return room, ()
    if target.away_since is not None and room.edition >= 2:
        # Count the absence from now. Otherwise the timer that passes the role on might be one that has already fired.
        room = change_player(room, target, away_since=entry.milliseconds)
    return _announce(replace(room, host=target.id), entry, player=target.id)


def settings_changed(room: Room, event: events.SettingsChanged, entry: Entry) -> Outcome:
    """Let the host change settings in the lobby. Omitted settings keep their values."""
    if event.player != room.host:
        return Refusal.NOT_HOST
    if room.status is not Status.READY:
        return Refusal.WRONG_STATE
    if not set(event.games or ()) <= GAMES.keys():
        return Refusal.UNKNOWN_GAME
    given = {"weight": event.weight, "rounds": event.rounds, "games": event.games}
    changes: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    settings = replace(room.settings, **changes)
    return (room, ()) if settings == room.settings else _announce(replace(room, settings=settings), entry, **changes)


def started(room: Room, event: events.Started, entry: Entry) -> Outcome:
    """Let the host start the game once everyone else is ready or away."""
    if event.player != room.host:
        return Refusal.NOT_HOST
    if room.status is not Status.READY:
        return Refusal.TOO_LATE if event.phase < room.phase else Refusal.WRONG_STATE
    if len(room.players) < 2:
        return Refusal.TOO_FEW_PLAYERS
    waited_for = [player for player in room.players if player.connection is not None or room.edition < 2]
    if not all(player.ready or player.id == room.host for player in waited_for):
        return Refusal.NOT_READY
    return _announce(phases.begin_game(room, entry), entry)


def went_on(room: Room, event: events.WentOn, entry: Entry) -> Outcome:
    """Let the host end the scoreboard or wheel phase early."""
    if event.player != room.host:
        return Refusal.NOT_HOST
    if event.phase < room.phase:
        return Refusal.TOO_LATE
    if event.phase > room.phase or room.status not in (Status.SCORE_BOARD, Status.ROULETTE):
        return Refusal.WRONG_STATE
    room, effects = phases.go_on(room, entry)
    return room, (*effects, Announced(entry.type, {}))


def emoted(room: Room, event: events.Emoted, entry: Entry) -> Outcome:
    """Announce a player's emote."""
    return _announce(room, entry, player=event.player, emote=event.emote)


def moved(room: Room, event: events.GameInput, entry: Entry) -> Outcome:
    """Apply a minigame move, unless its phase and grace period have ended."""
    if refusal := phases.definite_refusal(room, event.phase):
        return refusal
    if room.playing is None or event.phase != room.phase:
        return Refusal.WRONG_STATE
    if room.resumes is not None and entry.milliseconds < room.resumes:
        return Refusal.TOO_EARLY
    game = GAMES[room.playing]
    closes = phases.phase_closes(room)
    if closes is not None and entry.milliseconds > closes:
        return Refusal.TOO_LATE
    try:
        move = decode_move(room.playing, event.move)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return Refusal.MALFORMED
    name = op(type(move))
    if entry.type != f"game.{name}":
        return Refusal.MALFORMED
    step = phases.play(room, event.player, move, entry)
    if isinstance(step, Refusal) or step[0] is room:
        return step
    after, effects = step
    if name in game.unannounced and after.phase == room.phase:
        return step
    fields = {key: value for key, value in msgspec.to_builtins(move).items() if key not in ("op", "phase")}
    return after, (*effects, Announced(entry.type, {"player": event.player, **fields}))


def remove(room: Room, player_id: str, why: Removal, entry: Entry) -> Step:
    """Remove a player. Once the game has started, the seat is kept, so that nobody can avoid paying by leaving."""
    player = room.player(player_id)
    assert player is not None
    room = replace(room, removed={**room.removed, player_id: why})
    if room.status is Status.READY:
        others = tuple(other for other in room.players if other is not player)
        room = replace(room, players=others, barred=(*room.barred, player_id))
    else:
        room = change_player(room, player, left=True, connection=None, away_since=None)
    effects = (Announced(entry.type, {"player": player_id, "why": why}), Removed(player_id, why))
    remaining = [other for other in room.players if not other.left]
    if not remaining:
        return phases.end(room, "empty", entry), effects
    if room.host == player_id:
        # Choose the earliest player to have joined, preferring connected players.
        heir = next((other for other in remaining if other.connection is not None), remaining[0])
        room = replace(room, host=heir.id)
    return phases.stop_waiting_for(room, player_id, entry), effects


def change_player(room: Room, player: Player, **changes: Any) -> Room:
    """Return a copy of the room with ``changes`` applied to one player."""
    changed = replace(player, **changes)
    return replace(room, players=tuple([changed if other.id == player.id else other for other in room.players]))


def _player(room: Room, event: events.PlayerEvent) -> Player:
    player = room.player(event.player)
    assert player is not None
    return player


def _announce(room: Room, entry: Entry, **data: Any) -> Step:
    return room, (Announced(entry.type, data),)
