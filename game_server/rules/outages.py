"""Pause a room's deadlines while the game can't take input.

Nothing can be published during an outage, so the rules recognize one afterward, as a gap in the room's entries. While a
deadline is running, a timer publishes ``room.heartbeat`` whenever the room has been quiet for a second. A longer gap
therefore means that Redis, or every game server, was unavailable.

The first entry after the gap postpones everything in the phase, which then continues from the last entry before the
gap. Because this depends only on entry IDs, every process computes the same pause, also after a restart.
"""

from __future__ import annotations

from msgspec.structs import replace

from game_server.rules.games.registry import GAMES
from game_server.rules.state import Room

__all__ = ["game_time", "is_overdue", "next_heartbeat", "note_entry"]

_HEARTBEAT_MS = 1_000
_OUTAGE_MS = 2_000
"""A longer gap between two entries is an outage."""
_COUNTDOWN_MS = 3_000
"""How long the room stays paused after an outage, so that players can reconnect and get ready."""


def next_heartbeat(room: Room) -> int | None:
    """Return the time at which the room needs a heartbeat, or None if no deadline is running."""
    if room.ends is None or room.heard is None:
        return None
    # Round down, so that the timer doesn't have to be replaced after every tap.
    return room.heard + _HEARTBEAT_MS - (room.heard - room.began) % (_HEARTBEAT_MS // 2)


def is_overdue(room: Room, at: int) -> bool:
    """Whether an entry at the time ``at`` would end an outage."""
    return room.ends is not None and room.heard is not None and at - room.heard > _OUTAGE_MS


def note_entry(room: Room, at: int) -> Room:
    """Note that the game could take input at the time ``at``. After an outage, postpone the phase."""
    if not is_overdue(room, at):
        return replace(room, heard=at)
    assert room.ends is not None
    assert room.heard is not None
    resumes = at + _COUNTDOWN_MS
    delay = resumes - game_time(room, room.heard)
    game = None if room.playing is None else GAMES[room.playing].postpone(room.game, delay)
    return replace(room, heard=at, resumes=resumes, began=room.began + delay, ends=room.ends + delay, game=game)


def game_time(room: Room, at: int) -> int:
    """Return the time that a minigame sees at ``at``. It stands still during an outage and the countdown after it."""
    if room.heard is not None:
        at = min(at, room.heard + _OUTAGE_MS)
    return max(at, room.resumes or 0)
