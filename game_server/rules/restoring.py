"""Rooms that come back from a snapshot."""

from __future__ import annotations

import msgspec

from game_server.rules.games.registry import GAMES
from game_server.rules.state import Room

__all__ = ["Restored", "restore"]


class Restored(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A whole room that servers of version 1 have left open. It counts only if the stream has no such room."""

    room: Room


def restore(room: Room) -> Room:
    """Give the minigame of a room from a snapshot its type again. Raises ``msgspec.ValidationError``."""
    if room.playing is None:
        return room
    if room.playing not in GAMES:
        raise msgspec.ValidationError("the room plays an unknown minigame")
    return msgspec.structs.replace(room, game=msgspec.convert(room.game, GAMES[room.playing].state))
